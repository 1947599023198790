//! Tests of job files and built-in launchers over gRPC.

use berth_proto::v1;
use berth_proto::v1::supplies_client::SuppliesClient;
use sha2::{Digest, Sha256};

use crate::support::{expect_error, job, job_file, ok, one_master, submission};

fn hash(bytes: &[u8]) -> String {
    Vec::from_iter(
        Sha256::digest(bytes)
            .iter()
            .map(|byte| format!("{byte:02x}")),
    )
    .concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn launcher_by_name_gives_the_job_of_a_job_file() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let text = "command = 'train.py --fast'\nworkers = 2\ngpus = 1";
    let plain = ok(jobs.submit_file(job_file(1, text))).await.jobs[0];
    let plain = job(&mut jobs, plain).await.spec.as_submitted();
    assert_eq!(
        plain.groups[0].command,
        ["/bin/sh", "-c", "train.py --fast"]
    );
    assert!(plain.groups[0].resources.cpus_by_gpus);

    let mut file = job_file(2, text);
    file.overrides.push("launcher=torchrun".into());
    let from_file = ok(jobs.submit_file(file)).await.jobs[0];
    let with_launcher = |n: u64, name: &str| {
        let mut request = submission(n, &plain);
        request.spec.as_mut().unwrap().launcher = Some(v1::Launcher {
            name: name.into(),
            source: None,
        });
        request
    };
    let by_name = ok(jobs.submit(with_launcher(3, "torchrun"))).await.job;
    let spec = job(&mut jobs, by_name).await.spec;
    assert!(spec.launcher.is_some());
    assert_eq!(spec, job(&mut jobs, from_file).await.spec);
    let error = expect_error(jobs.submit(with_launcher(4, "torchrn"))).await;
    assert!(
        format!("{error:?}").contains("did you mean `torchrun`"),
        "{error:?}"
    );
    drop(jobs);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_file_is_read_from_the_request_alone() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let text = "command: run\nlauncher: site\nupload: src\nbegin: 2h\nenv_from_submitter: [PATH]";
    let mut file = job_file(1, text);
    // The master has a PATH, but must not use it.
    let error = expect_error(jobs.submit_file(file.clone())).await;
    assert!(error.message.contains("`PATH` is not set"), "{error:?}");

    file.submitter = Some(v1::Submitter {
        directory: "/home/ada".into(),
        env: [("PATH".into(), "/opt/bin".into())].into(),
        launchers: [("site".into(), "about = 'x'\nprepare = 'true'".into())].into(),
        uploads: Vec::new(),
    });
    let error = expect_error(jobs.submit_file(file.clone())).await;
    assert!(
        error.message.contains("no archive of /home/ada/src"),
        "{error:?}"
    );

    let empty_archive = vec![0_u8; 1024];
    let index = Sha256::digest(&empty_archive).to_vec();
    file.submitter.as_mut().unwrap().uploads.push(v1::Upload {
        directory: String::new(),
        index: hash(&index),
        sha256: hash(&empty_archive),
        bytes: 1024,
    });
    let chunks = v1::Chunks {
        user: "ada".into(),
        data: vec![empty_archive.into(), index.into()],
    };
    ok(SuppliesClient::new(master.channel()).put_chunks(chunks)).await;
    let first = ok(jobs.submit_file(file.clone())).await;
    let spec = job(&mut jobs, first.jobs[0]).await.spec;
    assert_eq!(spec.env["PATH"], "/opt/bin");
    assert_eq!(spec.launcher.as_ref().unwrap().name, "site");
    assert_eq!(spec.origin.as_ref().unwrap().directory, "/home/ada");

    // The relative begin time does not make a retry another job.
    let again = ok(jobs.submit_file(file.clone())).await;
    assert_eq!((again.jobs, again.duplicate), (first.jobs, true));

    let mut built = job_file(2, "command: run\nsetup: requirements.txt");
    built.submitter = file.submitter;
    built.submitter.as_mut().unwrap().uploads[0].directory = "/home/ada".into();
    let id = ok(jobs.submit_file(built)).await.jobs[0];
    let spec = job(&mut jobs, id).await.spec;
    assert_eq!(spec.build_recipe().unwrap().archive.bytes, 1024);
    drop(jobs);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_file_neither_multiplies_nor_opens_the_masters_files() {
    let (dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let launcher = dir.path().join("own.toml");
    std::fs::write(&launcher, "about = 'x'").unwrap();
    let tables: Vec<_> = (0..1_000).map(|n| format!("[jobs.j{n}]\n")).collect();
    for (text, expected) in [
        (
            format!("command = 'a'\nlauncher = '{}'", launcher.display()),
            "submitter.launchers",
        ),
        (
            format!("command = '{}'\n{}", "a".repeat(20_000), tables.concat()),
            "shared keys",
        ),
        (
            format!("x-a: &a {}\ncommand: [*a, *a, *a, *a]", "a".repeat(20_000)),
            "in one job",
        ),
    ] {
        let error = expect_error(jobs.submit_file(job_file(1, &text))).await;
        assert!(error.message.contains(expected), "{error:?}");
    }
    drop(jobs);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_script_is_read_as_by_sbatch() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let file = job_file(
        1,
        "#!/bin/sh\n#SBATCH -J fit -t 5 --begin=now+60\n#BERTH grace = '7s'\ntrue\n",
    );
    let first = ok(jobs.submit_file(file.clone())).await;
    let spec = job(&mut jobs, first.jobs[0]).await.spec;
    assert_eq!(
        (spec.name.as_str(), spec.time_limit_ms, spec.grace_ms),
        ("fit", 300_000, 7_000)
    );
    assert!(spec.batch.is_some());
    assert!(ok(jobs.submit_file(file)).await.duplicate);

    for option in [
        "--nodefile=hosts",
        "--exclude=./hosts",
        "--export-file=vars",
        "--propagate=STACK",
    ] {
        let file = job_file(2, &format!("#!/bin/sh\n#SBATCH {option}\n"));
        let error = expect_error(jobs.submit_file(file)).await;
        assert!(error.message.contains("submitting host"), "{error:?}");
    }
    drop(jobs);
    master.stop().await;
}
