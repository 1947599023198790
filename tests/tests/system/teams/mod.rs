//! Teams, the site file and the submit hook, on real daemons.

mod file;
mod hook;

use std::os::unix::fs::PermissionsExt;

use berth_proto::v1::{self, pods_client::PodsClient};
use berth_tests::wait::{self, DEADLINE};
use berth_tests::{Cluster, Plan, client, configure};
use berth_types::GroupSpec;
use berth_types::pods::{Kubelet, PodRef, PodReport, Pods};
use serde_json::Value;

/// A master and a node. With certificates, commands run as an admin, and `ada` is `berth` for a submitter.
struct Site(Cluster);

impl Site {
    async fn start(has_tls: bool, hook_timeout: Option<&str>) -> Self {
        let plan = Plan {
            masters: 1,
            agents: 1,
            ..Plan::default()
        };
        let mut site = Self(Cluster::lay_out(plan).await.unwrap());
        let (dir, master) = (site.0.dir().display(), &site.0.master(1).unwrap().config);
        if let Some(timeout) = hook_timeout {
            configure(
                master,
                &format!("submit_hook = {{ command = '{dir}/hook', timeout = '{timeout}' }}"),
            )
            .unwrap();
        }
        if has_tls {
            site.ok("berth init tls").await;
            for (role, name) in [("node", "n1"), ("submitter", "ada")] {
                site.ok(&format!("berth cert issue --authority tls --role {role} --name {name} --tls-dir tls-{name}")).await;
            }
            configure(
                master,
                &format!("tls_dir = '{dir}/tls'\naudit_log = '{dir}/audit'"),
            )
            .unwrap();
            configure(
                &site.0.agents[0].config,
                &format!("tls_dir = '{dir}/tls-n1'\naccounts = 'agent'"),
            )
            .unwrap();
        }
        site.0.start_master(1).unwrap();
        site.0.start_agent(0).unwrap();
        site.write("job.toml", "command = 'sleep 600'\nhold = true");
        site.until("berth node n1 && berth teams").await;
        site
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.dir().join(name), text).unwrap();
    }

    /// The hook appends its input to the file `seen`.
    fn hook(&self, script: &str) {
        self.write("hook", &format!("#!/bin/sh\ncd \"${{0%/*}}\"\nread -r job\nprintf '%s\\n' \"$job\" >> seen\n{script}\n"));
        std::fs::set_permissions(self.0.dir().join("hook"), PermissionsExt::from_mode(0o755))
            .unwrap();
    }

    /// Standard output, or all output of a script that fails.
    async fn run(&self, script: &str) -> Result<String, String> {
        let start = "set -e; [ -d tls ] && export BERTH_TLS_DIR=tls/admin; ada() { BERTH_TLS_DIR=tls-ada berth \"$@\"; }";
        let output = self.0.bash(&format!("{start}\n{script}")).output();
        let output = tokio::time::timeout(DEADLINE, output)
            .await
            .unwrap()
            .unwrap();
        let [out, err] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        match output.status.success() {
            true => Ok(out.trim().to_owned()),
            false => Err(format!("{}\n{out}{err}", output.status)),
        }
    }

    async fn ok(&self, script: &str) -> String {
        self.run(script).await.expect(script)
    }

    async fn until(&self, script: &str) {
        wait::until(script, DEADLINE, async || self.run(script).await)
            .await
            .unwrap();
    }

    async fn json(&self, command: &str) -> Value {
        self.ok(&format!("{command} -o json"))
            .await
            .parse()
            .unwrap()
    }

    async fn fails(&self, script: &str, says: &str) {
        let said = self.run(script).await.expect_err(script);
        assert!(said.contains(says), "{script}: {said}");
    }
}

const SITE: &str = "
queues.gpu = { default = true, cpus_per_gpu = 2, fair_share = false, max_delay = '2h' }
qos.high.priority = 10
teams.research.budget = '100/total'
teams.'a.b c' = { parent = 'research', members = ['*'], overrides.ada.user_limit = 1 }
default_teams.ada = 'a.b c'";

#[tokio::test]
async fn holds_and_priorities_of_admins_are_not_for_owners() {
    let site = Site::start(true, None).await;
    site.ok("berth queue set default --admins-raise --state paused")
        .await;
    site.write(
        "flow.toml",
        "command = 'true'\n[jobs.a]\n[jobs.b]\npriority = 1",
    );
    for command in ["job.toml --set priority=1", "flow.toml"] {
        site.fails(&format!("ada submit {command}"), "priority")
            .await;
    }
    site.ok("ada submit job.toml; berth hold 1; berth submit flow.toml")
        .await;
    site.fails("ada release 1", "admin").await;
    site.fails("ada update 1 --priority 5", "admin").await;
    site.ok("berth update 1 --priority 5; berth hold --for-owner 1; ada release 1; berth hold 1; berth release 1").await;
}

#[tokio::test]
async fn a_job_that_an_admin_requeues_keeps_its_owner_and_team() {
    for has_tls in [false, true] {
        let site = Site::start(has_tls, None).await;
        site.ok("berth team set audio --members bob; berth team set vision --members bob")
            .await;
        let bob = match has_tls {
            true => {
                "token=$(berth token create --role submitter --name bob -o name); export BERTH_TLS_DIR=bob; berth join --token $token --tls-dir bob;"
            }
            false => "USER=bob",
        };
        site.ok(&format!(
            "({bob} berth submit job.toml --team vision); berth cancel 1; berth requeue --hold 1"
        ))
        .await;
        let job = site.json("berth job 2").await;
        assert_eq!(
            [&job["user"], &job["spec"]["booking"]["account"]],
            ["bob", "vision"]
        );
        if has_tls {
            site.until(r#"grep Jobs/Submit audit | grep '"who":"bob"' | grep '"via":"'"#)
                .await;
            site.fails("ada requeue 1", "status: 77").await;
            site.fails(
                "berth cert revoke submitter bob; berth requeue 1",
                "cannot be resubmitted as its owner bob",
            )
            .await;
        }
    }
}

#[tokio::test]
async fn the_jobs_of_a_team_include_those_of_the_teams_below() {
    let site = Site::start(false, None).await;
    site.ok(
        "for team in lab ads 'vision --parent lab'; do berth team set $team --members '*'; done",
    )
    .await;
    site.ok("for team in lab vision ads vision ads vision ads; do berth submit job.toml --team $team; done; berth cancel 2").await;
    for (flags, ids) in [
        ("lab", "6 4 1"),
        ("vision --all", "6 4 2"),
        ("lab --limit 2", "6 4"),
    ] {
        assert_eq!(
            site.ok(&format!("berth jobs -o name --team {flags} | xargs"))
                .await,
            ids
        );
    }
    let token = site.json("berth jobs --team lab --limit 1").await["next_page_token"].take();
    assert_eq!(
        site.ok(&format!(
            "berth jobs -o name --team lab --page-token {token}"
        ))
        .await,
        "4\n1"
    );
    site.ok("berth jobs --team lab --limit 1 2>&1 | grep '^2 jobs are left out'")
        .await;
    site.fails("berth jobs --team none", "there is no team `none`")
        .await;
}

#[tokio::test]
async fn a_unix_group_makes_its_users_members() {
    let site = Site::start(false, None).await;
    site.ok("berth team set first --members root; berth submit job.toml --set user=root")
        .await;
    site.ok(
        "berth team set wheel --groups $(id -gn root); berth team set other --groups no-such-group",
    )
    .await;
    site.ok("berth submit job.toml --set user=root --team wheel; berth update 1 --team wheel")
        .await;
    site.ok("berth job 1 | grep 'team: *wheel'").await;
    site.fails("berth update 1 --team other", "account").await;
    for user in ["nobody", "has-no-account"] {
        site.fails(
            &format!("berth submit job.toml --set user={user} --team wheel"),
            "member",
        )
        .await;
    }
    assert_eq!(
        site.ok("berth teams --user root -o name").await,
        "first\nwheel"
    );
}

#[tokio::test]
async fn teams_and_usage_survive_a_restart_and_a_restore() {
    let mut site = Site::start(false, None).await;
    site.write("site.toml", SITE);
    site.ok("berth config apply site.toml; berth run -g 1 --qos high sleep 1")
        .await;
    site.ok("berth team set wheel --groups $(id -gn root); berth backup backup")
        .await;
    let look = async |site: &Site| {
        let usage = site.json("berth report --by team").await["rows"].take();
        let budget = site.json("berth teams").await["teams"][0]["budget"].take();
        (usage, budget, site.ok("berth config export").await)
    };
    let before = look(&site).await;
    assert!(
        before.0[0]["gpu_hours"].as_f64().unwrap() >= 1.0 / 3600.0,
        "{before:?}"
    );
    assert_eq!(before.0[0]["gpu_hours"], before.1["spent_gpu_hours"]);
    for restores in [false, true] {
        site.0.kill_master(1);
        if restores {
            let master = site.0.master(1).unwrap();
            std::fs::remove_dir_all(&master.data_dir).unwrap();
            site.ok(&format!(
                "berth restore backup --id 1 --data-dir {:?} --address {}",
                master.data_dir, master.address
            ))
            .await;
        }
        site.0.start_master(1).unwrap();
        site.until("berth status").await;
        site.ok("berth submit job.toml --set user=root --team wheel")
            .await;
        assert_eq!(look(&site).await, before);
    }
}

mod smoke {
    use super::*;

    #[tokio::test]
    async fn a_file_is_applied_whole_or_not_at_all_and_deletes_only_with_prune() {
        let site = Site::start(true, None).await;
        site.write("site.toml", SITE);
        site.fails(
            "berth config diff site.toml",
            "status: 1\n+ default_teams.ada",
        )
        .await;
        site.fails("ada config apply site.toml", "status: 77").await;
        site.ok("berth config apply site.toml; berth config diff site.toml --prune")
            .await;
        let exported = site.ok("ada config export").await;
        for script in [
            "berth config export | berth config apply --prune -",
            "berth config apply /dev/null",
        ] {
            assert_eq!(site.ok(script).await, "no changes");
        }
        site.fails("berth config apply /dev/null --prune", "the file is empty")
            .await;
        site.ok("ada submit job.toml").await;
        site.write("other.toml", "[queues.new]\n[teams.new]");
        site.fails("berth config apply other.toml --prune", "a.b c")
            .await;
        site.fails("berth team delete research", "still named by")
            .await;
        assert_eq!(site.ok("berth config export").await, exported);

        site.ok("seq 8 | xargs -P8 -n1 berth team set research --add-members")
            .await;
        let teams = site.json("berth teams").await;
        assert_eq!(
            teams["teams"][0]["settings"]["members"]
                .as_array()
                .unwrap()
                .len(),
            8
        );
        let said = site.ok("berth qos set high --limit gpus:x9=1 2>&1").await;
        assert!(said.contains("no node has the GPU model `x9`"), "{said}");
    }

    #[tokio::test]
    async fn pods_need_a_team_for_their_namespace_and_pass_the_hook() {
        let site = Site::start(false, Some("5s")).await;
        let pod = PodRef {
            name: "p".into(),
            uid: "u".into(),
            selector: 1,
            ..PodRef::default()
        };
        let mut spec = Pods {
            cluster: "k".into(),
            namespace: "ml".into(),
            members: vec![pod],
            ..Pods::default()
        }
        .into_job();
        spec.name = "p".into();
        spec.groups.push(GroupSpec {
            command: vec!["pod".into()],
            ..GroupSpec::default()
        });
        let mut pods = PodsClient::new(site.0.client().unwrap().channel(0));
        let kubelet = Kubelet {
            cluster: "k".into(),
            millicpu: 4_000,
            mem_bytes: 1 << 30,
            selectors: vec![1],
            ..Kubelet::default()
        };
        let report = PodReport {
            kubelets: vec![("n1".into(), Some(kubelet))],
            ..PodReport::default()
        };
        pods.report(v1::PodReport::from(&report)).await.unwrap();
        let mut submit = async || {
            pods.submit(v1::SubmitRequest {
                key: client::key(),
                ..v1::SubmitRequest::new(0, &spec)
            })
            .await
        };
        site.hook(r#"echo '{"comment": "seen"}'"#);
        site.ok("berth team set vision --members ada").await;
        let refusal = submit().await.unwrap_err();
        assert!(
            ["kube:ml", "team"]
                .iter()
                .all(|word| refusal.message().contains(word)),
            "{refusal}"
        );
        site.ok("berth team set vision --add-members kube:ml").await;
        submit().await.unwrap();
        site.until("berth job 1 | grep 'state: *starting'").await;
        let booking = site.json("berth job 1").await["spec"]["booking"].take();
        assert_eq!(
            [&booking["account"], &booking["comment"]],
            ["vision", "seen"]
        );
    }
}
