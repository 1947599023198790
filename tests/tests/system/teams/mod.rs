//! Teams, the site file and the submit hook, on real daemons.

mod file;
mod hook;

use std::os::unix::fs::PermissionsExt;

use berth_proto::v1::{self, pods_client::PodsClient};
use berth_tests::wait::{self, DEADLINE};
use berth_tests::{TestCluster, client, configure};
use berth_types::GroupSpec;
use berth_types::pods::{JobPods, KubeletStatus, PodRef, PodReport};
use serde_json::Value;

use crate::harness::{TlsMode, single_master};

/// How [`TestSite::run`] reports the exit code for a command that is not permitted.
const NOT_PERMITTED_STATUS: &str = "status: 77";

/// One master and one node. With TLS, `berth` runs as an admin, and the shell function `ada` runs it as a submitter.
struct TestSite {
    cluster: TestCluster,
}

impl TestSite {
    /// Also writes `job.toml`, a held job. A submit hook is configured only if `hook_timeout` is given.
    async fn start(tls: TlsMode, hook_timeout: Option<&str>) -> Self {
        let cluster = TestCluster::prepare(single_master(1)).await.unwrap();
        let mut site = Self { cluster };
        if let Some(timeout) = hook_timeout {
            let dir = site.cluster.dir().display();
            let keys = format!("submit_hook = {{ command = '{dir}/hook', timeout = '{timeout}' }}");
            configure(&site.cluster.masters[&1].config, &keys).unwrap();
        }
        if tls == TlsMode::On {
            site.enable_tls().await;
        }
        site.cluster.start_master(1).unwrap();
        site.cluster.start_agent(0).unwrap();
        site.write("job.toml", "command = 'sleep 600'\nhold = true");
        site.wait_until("berth node n1 && berth teams").await;
        site
    }

    async fn enable_tls(&self) {
        self.run_ok("berth init tls").await;
        for (role, name) in [("node", "n1"), ("submitter", "ada")] {
            let flags = format!("--authority tls --role {role} --name {name} --tls-dir tls-{name}");
            self.run_ok(&format!("berth cert issue {flags}")).await;
        }
        let dir = self.cluster.dir().display();
        let master_keys = format!("tls_dir = '{dir}/tls'\naudit_log = '{dir}/audit'");
        configure(&self.cluster.masters[&1].config, &master_keys).unwrap();
        let agent_keys = format!("tls_dir = '{dir}/tls-n1'\naccounts = 'agent'");
        configure(&self.cluster.agents[0].config, &agent_keys).unwrap();
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.cluster.dir().join(name), text).unwrap();
    }

    /// Installs a submit hook that appends its input to the file `seen`, then runs `script`.
    fn set_hook(&self, script: &str) {
        let prelude = "#!/bin/sh\ncd \"${0%/*}\"\nread -r job\nprintf '%s\\n' \"$job\" >> seen";
        self.write("hook", &format!("{prelude}\n{script}\n"));
        let hook = self.cluster.dir().join("hook");
        std::fs::set_permissions(hook, PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// Runs a bash script. Returns its standard output or, if it fails, its status and all output.
    async fn run(&self, script: &str) -> Result<String, String> {
        let prelude = "set -e; [ -d tls ] && export BERTH_TLS_DIR=tls/admin; ada() { BERTH_TLS_DIR=tls-ada berth \"$@\"; }";
        let output = self.cluster.bash(&format!("{prelude}\n{script}")).output();
        let output = tokio::time::timeout(DEADLINE, output)
            .await
            .unwrap()
            .unwrap();
        let out = String::from_utf8(output.stdout).unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        if output.status.success() {
            Ok(out.trim().to_owned())
        } else {
            Err(format!("{}\n{out}{err}", output.status))
        }
    }

    async fn run_ok(&self, script: &str) -> String {
        self.run(script).await.expect(script)
    }

    /// Repeats a script until it succeeds.
    async fn wait_until(&self, script: &str) {
        wait::until(script, DEADLINE, async || self.run(script).await)
            .await
            .unwrap();
    }

    async fn run_json(&self, command: &str) -> Value {
        self.run_ok(&format!("{command} -o json"))
            .await
            .parse()
            .unwrap()
    }

    async fn assert_fails(&self, script: &str, expected: &str) {
        let output = self.run(script).await.expect_err(script);
        assert!(output.contains(expected), "{script}: {output}");
    }
}

const SITE_FILE: &str = "
queues.gpu = { default = true, cpus_per_gpu = 2, fair_share = false, max_delay = '2h' }
qos.high.priority = 10
teams.research.budget = '100/total'
teams.'a.b c' = { parent = 'research', members = ['*'], overrides.ada.user_limit = 1 }
default_teams.ada = 'a.b c'";

#[tokio::test]
async fn owners_cannot_override_admin_holds_and_priorities() {
    let site = TestSite::start(TlsMode::On, None).await;
    site.run_ok("berth queue set default --admins-raise --state paused")
        .await;
    site.write(
        "flow.toml",
        "command = 'true'\n[jobs.a]\n[jobs.b]\npriority = 1",
    );
    for command in ["job.toml --set priority=1", "flow.toml"] {
        site.assert_fails(&format!("ada submit {command}"), "priority")
            .await;
    }
    site.run_ok("ada submit job.toml; berth hold 1; berth submit flow.toml")
        .await;
    site.assert_fails("ada release 1", "admin").await;
    site.assert_fails("ada update 1 --priority 5", "admin")
        .await;
    // An admin may do both, and `--for-owner` places a hold that the owner may release.
    site.run_ok("berth update 1 --priority 5; berth hold --for-owner 1; ada release 1; berth hold 1; berth release 1").await;
}

#[tokio::test]
async fn job_requeued_by_admin_keeps_owner_and_team() {
    for tls in [TlsMode::Off, TlsMode::On] {
        let site = TestSite::start(tls, None).await;
        site.run_ok("berth team set audio --members bob; berth team set vision --members bob")
            .await;
        let as_bob = if tls == TlsMode::On {
            "token=$(berth token create --role submitter --name bob -o name); export BERTH_TLS_DIR=bob; \
             berth join --token $token --tls-dir bob;"
        } else {
            "USER=bob"
        };
        site.run_ok(&format!(
            "({as_bob} berth submit job.toml --team vision); berth cancel 1; berth requeue --hold 1"
        ))
        .await;
        let job = site.run_json("berth job 2").await;
        assert_eq!(job["user"], "bob");
        assert_eq!(job["spec"]["booking"]["account"], "vision");
        if tls == TlsMode::On {
            // The audit log names bob as the submitter, and the admin under `via`.
            site.wait_until(r#"grep Jobs/Submit audit | grep '"who":"bob"' | grep '"via":"'"#)
                .await;
            site.assert_fails("ada requeue 1", NOT_PERMITTED_STATUS)
                .await;
            site.assert_fails(
                "berth cert revoke submitter bob; berth requeue 1",
                "cannot be resubmitted as its owner bob",
            )
            .await;
        }
    }
}

#[tokio::test]
async fn team_filter_includes_subteams() {
    let site = TestSite::start(TlsMode::Off, None).await;
    site.run_ok(
        "for team in lab ads 'vision --parent lab'; do berth team set $team --members '*'; done",
    )
    .await;
    // Job 1 belongs to `lab`, and jobs 2, 4 and 6 to its subteam. Listings show the newest first.
    for team in ["lab", "vision", "ads", "vision", "ads", "vision", "ads"] {
        site.run_ok(&format!("berth submit job.toml --team {team}"))
            .await;
    }
    site.run_ok("berth cancel 2").await;

    for (flags, ids) in [
        ("lab", "6 4 1"),
        ("vision --all", "6 4 2"),
        ("lab --limit 2", "6 4"),
    ] {
        let list = format!("berth jobs -o name --team {flags} | xargs");
        assert_eq!(site.run_ok(&list).await, ids);
    }
    let token = site.run_json("berth jobs --team lab --limit 1").await["next_page_token"].take();
    let next_page = format!("berth jobs -o name --team lab --page-token {token}");
    assert_eq!(site.run_ok(&next_page).await, "4\n1");
    site.run_ok("berth jobs --team lab --limit 1 2>&1 | grep '^2 jobs are left out'")
        .await;
    site.assert_fails("berth jobs --team none", "there is no team `none`")
        .await;
}

#[tokio::test]
async fn unix_group_grants_team_membership() {
    let site = TestSite::start(TlsMode::Off, None).await;
    site.run_ok("berth team set first --members root; berth submit job.toml --set user=root")
        .await;
    site.run_ok(
        "berth team set wheel --groups $(id -gn root); berth team set other --groups no-such-group",
    )
    .await;
    site.run_ok("berth submit job.toml --set user=root --team wheel; berth update 1 --team wheel")
        .await;
    site.run_ok("berth job 1 | grep 'team: *wheel'").await;
    site.assert_fails("berth update 1 --team other", "account")
        .await;
    for user in ["nobody", "has-no-account"] {
        let submit = format!("berth submit job.toml --set user={user} --team wheel");
        site.assert_fails(&submit, "member").await;
    }
    assert_eq!(
        site.run_ok("berth teams --user root -o name").await,
        "first\nwheel"
    );
}

#[tokio::test]
async fn teams_and_usage_survive_a_restart_and_a_restore() {
    let mut site = TestSite::start(TlsMode::Off, None).await;
    site.write("site.toml", SITE_FILE);
    site.run_ok("berth config apply site.toml; berth run -g 1 --qos high sleep 1")
        .await;
    site.run_ok("berth team set wheel --groups $(id -gn root); berth backup backup")
        .await;
    let snapshot = async |site: &TestSite| {
        let usage = site.run_json("berth report --by team").await["rows"].take();
        let budget = site.run_json("berth teams").await["teams"][0]["budget"].take();
        (usage, budget, site.run_ok("berth config export").await)
    };
    let before = snapshot(&site).await;
    let (usage, budget, _) = &before;
    let gpu_hours = &usage[0]["gpu_hours"];
    // The job held one GPU for at least a second.
    assert!(gpu_hours.as_f64().unwrap() >= 1.0 / 3600.0, "{before:?}");
    assert_eq!(*gpu_hours, budget["spent_gpu_hours"]);

    for from_backup in [false, true] {
        site.cluster.kill_master(1);
        if from_backup {
            let master = site.cluster.master(1).unwrap();
            std::fs::remove_dir_all(&master.data_dir).unwrap();
            site.run_ok(&format!(
                "berth restore backup --id 1 --data-dir {:?} --address {}",
                master.data_dir, master.address
            ))
            .await;
        }
        site.cluster.start_master(1).unwrap();
        site.wait_until("berth status").await;
        site.run_ok("berth submit job.toml --set user=root --team wheel")
            .await;
        assert_eq!(snapshot(&site).await, before);
    }
}

mod smoke {
    use super::*;

    #[tokio::test]
    async fn site_file_applies_atomically_and_deletes_only_with_prune() {
        let site = TestSite::start(TlsMode::On, None).await;
        site.write("site.toml", SITE_FILE);
        // Like `diff`, `config diff` exits with 1 if there are differences.
        site.assert_fails(
            "berth config diff site.toml",
            "status: 1\n+ default_teams.ada",
        )
        .await;
        site.assert_fails("ada config apply site.toml", NOT_PERMITTED_STATUS)
            .await;
        site.run_ok("berth config apply site.toml; berth config diff site.toml --prune")
            .await;
        let exported = site.run_ok("ada config export").await;
        for script in [
            "berth config export | berth config apply --prune -",
            "berth config apply /dev/null",
        ] {
            assert_eq!(site.run_ok(script).await, "no changes");
        }

        // Pruning with an empty file, or deleting a team that is in use, fails and changes nothing.
        site.assert_fails("berth config apply /dev/null --prune", "the file is empty")
            .await;
        site.run_ok("ada submit job.toml").await;
        site.write("other.toml", "[queues.new]\n[teams.new]");
        site.assert_fails("berth config apply other.toml --prune", "a.b c")
            .await;
        site.assert_fails("berth team delete research", "still named by")
            .await;
        assert_eq!(site.run_ok("berth config export").await, exported);

        // Concurrent changes to one team must not overwrite each other.
        site.run_ok("seq 8 | xargs -P8 -n1 berth team set research --add-members")
            .await;
        let teams = site.run_json("berth teams").await;
        let members = &teams["teams"][0]["settings"]["members"];
        assert_eq!(members.as_array().unwrap().len(), 8);
        // An unknown GPU model is only a warning.
        let output = site
            .run_ok("berth qos set high --limit gpus:x9=1 2>&1")
            .await;
        assert!(
            output.contains("no node has the GPU model `x9`"),
            "{output}"
        );
    }

    #[tokio::test]
    async fn pods_need_a_team_for_their_namespace_and_pass_the_hook() {
        let site = TestSite::start(TlsMode::Off, Some("5s")).await;
        let pod = PodRef {
            name: "p".into(),
            uid: "u".into(),
            selector: 1,
            ..PodRef::default()
        };
        let mut spec = JobPods {
            cluster: "k".into(),
            namespace: "ml".into(),
            members: vec![pod],
            ..JobPods::default()
        }
        .into_job();
        spec.name = "p".into();
        spec.groups.push(GroupSpec {
            command: vec!["pod".into()],
            ..GroupSpec::default()
        });

        // Act as the Kubernetes bridge, and report that n1 has room and matches the pod's selector.
        let mut pods = PodsClient::new(site.cluster.client().unwrap().channel(0));
        let kubelet = KubeletStatus {
            cluster: "k".into(),
            millicpu: 4_000,
            mem_bytes: 1 << 30,
            selectors: vec![1],
            ..KubeletStatus::default()
        };
        let report = PodReport {
            kubelets: vec![("n1".into(), Some(kubelet))],
            ..PodReport::default()
        };
        pods.report(v1::PodReport::from(&report)).await.unwrap();
        let mut submit = async || {
            pods.submit(v1::SubmitRequest {
                key: client::new_key(),
                ..v1::SubmitRequest::new(0, &spec)
            })
            .await
        };

        // Pods are submitted as the user `kube:NAMESPACE`, who is not in any team yet.
        site.set_hook(r#"echo '{"comment": "seen"}'"#);
        site.run_ok("berth team set vision --members ada").await;
        let error = submit().await.unwrap_err();
        assert!(error.message().contains("kube:ml"), "{error}");
        assert!(error.message().contains("team"), "{error}");

        site.run_ok("berth team set vision --add-members kube:ml")
            .await;
        submit().await.unwrap();
        site.wait_until("berth job 1 | grep 'state: *starting'")
            .await;
        let accounting = site.run_json("berth job 1").await["spec"]["booking"].take();
        assert_eq!(accounting["account"], "vision");
        assert_eq!(accounting["comment"], "seen");
    }
}
