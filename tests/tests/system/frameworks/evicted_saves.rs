//! Frameworks that are evicted during a save. The tests are in `tests/checkpoints`.

fn run_test(environment: &str, name: &str) {
    let test = format!("test_evicted_saves.EvictedSaves.test_{name}");
    super::run_unittest("checkpoints", environment, &test);
}

#[test]
fn pytorch_sharded_save_is_whole() {
    run_test("training", "sharded");
}

#[test]
fn pytorch_asynchronous_save_is_whole() {
    run_test("training", "asynchronous");
}

#[test]
fn trainer_save_is_whole() {
    run_test("training", "trainer");
}

#[test]
fn accelerate_save_is_whole() {
    run_test("training", "accelerate");
}

#[test]
fn lightning_save_is_whole() {
    run_test("training", "lightning");
}

#[test]
fn deepspeed_save_is_whole() {
    run_test("torch", "deepspeed");
}

#[test]
fn orbax_save_is_whole() {
    run_test("jax", "orbax");
}
