"""Output files, uploads, results and datasets, on three masters and three nodes."""

import json
import re
import socket

from cluster import Person, Scenario, owner
from harness import until

EVERY_NODE = {"workers": 3, "cpus": 3}


class Files(Scenario):
    @classmethod
    def setUpClass(cls):
        cls.begin(masters=3)
        for name in ("n1", "n2", "n3"):
            cls.cluster.agent(name, 'store.fetch_dataset = "/usr/lib/berth-agent/fetch-dataset"\nstore.size = "30MiB"')

    def test_output_goes_where_patterns_say(self):
        ada = self.ada
        ada("mkdir logs")
        job = ada.submit(
            "echo out $RANK; echo err >&2",
            name="a b",
            array="4",
            workers=2,
            output="logs/%x-%A_%a-%2t.txt",
            error="%u.err",
        )
        ada.ended(job)
        self.assertEqual(ada(f"cat 'logs/a b-{job}_4-01.txt' ada.err"), "out 1\nerr\nerr")
        self.assertEqual(ada(f"berth logs {job}_4 --rank 1"), "out 1")

    def test_output_is_replaced_once_or_appended(self):
        ada = self.ada
        ada("echo before > all")
        ada.run("echo $RANK", output="all", **EVERY_NODE)
        self.assertEqual(ada("sort all"), "0\n1\n2")
        self.assertEqual(ada.run("echo 3; echo 4 >&2", output="all", append=True), "3\n4")
        self.assertEqual(ada("sort all | xargs"), "0 1 2 3 4")
        ada.refused("echo attempt $BERTH_ATTEMPT; false", output="all", restart={"max_restarts": 1})
        self.assertEqual(ada("cat all"), "attempt 1\nattempt 2")
        self.assertEqual(ada.run("echo gone", output="/dev/null"), "")

    def test_logs_show_the_part_of_a_file_that_their_attempt_has_written(self):
        ada = self.ada
        job = ada.submit("echo attempt $BERTH_ATTEMPT; false", output="all", nodes=["n1"], restart={"max_restarts": 1})
        ada.ended(job)
        ada.run("echo appended", output="all", append=True)
        self.assertEqual([ada(f"berth logs {job} --attempt {n}") for n in (1, 2)], ["attempt 1", "attempt 2"])
        ada.run("echo something else, and much longer", output="all")
        self.assertIn(f"{ada.dir}/all has been replaced", ada.fails(f"berth logs {job}"))
        self.assertIn(f"{ada.dir}/all: No such file", ada.fails(f"rm all; berth logs {job}"))

    def test_rules_that_cannot_be_read_stop_an_upload(self):
        self.ada("git init -q; mkdir -p src/deep")
        self.ada.write("true", upload="src")
        for file in (".gitignore", "src/.berthignore", "src/deep/.gitignore"):
            for spoil, reason in {
                "echo key | iconv -t UTF-16 >": "is not UTF-8",
                r"printf '# caf\xe9\nkey\n' >": "is not UTF-8",
                "install -m 0 /dev/null": "Permission denied",
            }.items():
                self.assertRegex(self.ada.fails(f"{spoil} {file}; berth submit job.yaml"), f"{file}:? {reason}")
                self.ada(f"rm -f {file}")

    def test_results_come_back_through_links_and_beside_what_cannot_be_read(self):
        ada = self.ada
        command = "mkdir scratch; ln -s scratch out; touch out/a out/b; chmod 0 out/b; echo said"
        job = ada.submit(command, upload=".", output="logs/%j", download=["out/**", "logs"])
        ada.ended(job)
        self.assertIn("out/b: Permission denied", ada.fails(f"berth fetch {job}"))
        self.assertEqual(ada(f"ls out; cat logs/{job}"), "a\nsaid")

    def test_a_fetch_into_a_shared_directory_does_not_fetch_itself(self):
        job = self.bob.submit("touch result", array="1-3", download=["result"])
        self.bob.ended(job)
        self.assertEqual(self.bob(f"for n in 1 2; do berth fetch {job} >&2; done; find -name result | wc -l"), "4")

    def test_a_dataset_has_what_its_links_lead_to(self):
        self.admin("mkdir -p /srv/hub/now; echo blob > /srv/hub/blob; ln -s ../blob /srv/hub/now/f")
        self.admin("mkdir /srv/odd; ln -s /proc/self/environ /srv/odd/f")
        self.assertEqual(self.ada.run("cat $BERTH_DATASET_D/f", datasets={"d": "/srv/hub/now"}), "blob")
        self.assertIn("is no dataset", self.ada.refused("true", datasets={"d": "/srv/odd"}))

    def test_a_local_cluster_has_datasets_and_runs_jobs_as_who_started_it(self):
        ada = Person("ada")
        ada.env["BERTH_DIR"] = f"{ada.dir}/cluster"
        self.addCleanup(ada, "berth down --purge")
        ada("trap '' HUP INT; berth up --masters 1 --agents 1; echo data > f")
        self.assertRegex(ada("berth run grep SigIgn /proc/self/status"), "0$")
        self.assertEqual(ada.run("id -un; cat $BERTH_DATASET_D/f", datasets={"d": "f"}), "ada\ndata")
        ada("echo corrected > f")
        self.assertEqual(ada.run("cat $BERTH_DATASET_D/f", datasets={"d": "f"}), "corrected")

    def test_output_that_cannot_be_written_fails_before_the_program(self):
        self.admin("mkdir /srv/full; mount -t tmpfs -o size=64k none /srv/full; cat /dev/zero > /srv/full/all; true")
        self.assertIn("/srv/full/out: No space left", self.ada.refused("touch ran", output="/srv/full/out"))
        self.assertIn("Permission denied", self.ada.refused("touch ran", output="/usr/logs/out"))
        self.assertIn("`%q` is no placeholder", self.ada.refused("touch ran", output="%q"))
        self.assertIn("cannot write output", self.ada.refused("touch ran", output="/proc/self/fd/0"))
        self.assertFalse((self.ada.dir / "ran").exists())

    def test_a_directory_travels_and_results_come_back(self):
        ada = self.ada
        ada(r"""mkdir .git data 'ä b'; touch .git/HEAD data/big .env 'ä b/kept.log' x.log; head -c 8M /dev/urandom > model
            printf '\xef\xbb\xbfdata/\r\n*.log\r\n' > .gitignore; printf '.env\n!kept.log\nout\n' > .berthignore
            printf '#!/bin/sh\nfind . -type f | LC_ALL=C sort; mkdir out; cksum < model > out/$RANK' > run; chmod +x run""")
        ada.write("./run", upload=".", download=["out/**"], name="travels", **EVERY_NODE)
        sources = [self.cluster.count(text) for text in ("from its origin", "from another node")]
        done = ada.tries("berth submit job.yaml --logs")
        self.assertEqual(
            done.stdout.replace("./", "").splitlines(),
            [".berthignore", ".gitignore", "job.yaml", "model", "run", "ä b/kept.log"],
            done,
        )
        self.assertRegex(done.stderr, r"6 files, 8(\.0)? ?MiB\n +8(\.0)? ?MiB  model")
        self.assertEqual(
            [self.cluster.count("from its origin") - 1, self.cluster.count("from another node") - 2], sources
        )
        ada("berth fetch travels")
        self.assertEqual(ada("cat out/0 out/1 out/2 | uniq"), ada("cksum < model"))
        self.assertIn("add --force", ada.fails("echo mine > out/1; berth fetch travels"))
        self.assertEqual(ada("cat out/1; berth fetch travels --force > /dev/null; cmp out/0 out/1"), "mine")
        self.assertIn("have all of it already", ada("berth submit job.yaml --wait 2>&1"))
        size, unit = re.search(r"sent ([\d.]+) ?(\w+)", ada("echo >> run; berth submit job.yaml --wait 2>&1")).groups()
        self.assertTrue(unit != "MiB" or float(size) < 1.2, size)
        self.assertIn("add --yes", ada.fails("truncate -s 101M huge; berth submit job.yaml"))
        self.assertIn("at most 2", ada.fails("truncate -s 3G huge; berth submit job.yaml --yes"))

    def test_results_of_an_array_stay_apart(self):
        job = self.bob.submit("echo $BERTH_ARRAY_INDEX > result", array="3,7", upload=".", download=["result"])
        self.bob.ended(job)
        self.assertEqual(self.bob(f"berth fetch {job} > /dev/null; cat {job}_3/result {job}_7/result"), "3\n7")

    def test_an_upload_outlives_the_master_that_took_it(self):
        leader = next(m for m in json.loads(self.admin("berth masters -o json"))["masters"] if m["leader"])
        self.bob.write("cat text", upload=".", hold=True)
        job = self.bob(f"echo here > text; berth --addr {leader['address']} submit job.yaml --parsable; rm text")
        self.cluster.kill(f"m{leader['id']}")
        self.bob(f"berth release {job}")
        self.bob.reads(job, "here")

    def test_a_dataset_is_fetched_once_and_draws_jobs_to_its_node(self):
        self.admin(
            "for set in a b c; do mkdir /srv/$set; head -c 12M /dev/urandom > /srv/$set/x; done; head -c 31M /dev/urandom > /srv/big"
        )
        reads = "cmp $BERTH_DATASET_TRAIN/x /srv/a/x && ! touch $BERTH_DATASET_TRAIN/y && echo $BERTH_NODE_NAME $BERTH_DATASET_TRAIN"
        other = min({"n1", "n2", "n3"} - {self.bob.run("echo $BERTH_NODE_NAME")})
        before = self.cluster.count("a dataset was fetched")
        first = self.ada.run(reads, datasets={"train": "/srv/a"}, nodes=[other])
        self.assertEqual(self.bob.run(reads, datasets={"train": "/srv/a/"}), first)
        self.assertRegex(owner(first.split()[1] + "/x"), "^root:.* 444")
        self.assertEqual(self.cluster.count("a dataset was fetched"), before + 1)
        for _ in range(2):
            self.ada.run(reads, datasets={"train": "/srv/a"}, workers=6, cpus=2)
            self.assertEqual(self.cluster.count("a dataset was fetched"), before + 3)
        self.ada.run("true", datasets={"b": "/srv/b", "c": "/srv/c"}, nodes=[other])
        self.assertNotIn(other, self.bob.run(reads, datasets={"train": "/srv/a"}).split())
        self.assertIn("together have more", self.bob.refused("true", datasets={n: f"/srv/{n}" for n in "abc"}))
        for source, reason in {
            "/srv/big": "`store.size`",
            str(self.ada.dir): "Permission denied",
            "/srv": "the store itself",
        }.items():
            self.assertIn(reason, self.bob.refused("true", datasets={"d": source}))

    def test_a_fetch_ends_with_its_job(self):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            job = self.ada.submit("true", datasets={"d": f"http://127.0.0.1:{silent.getsockname()[1]}/x"})
            until("the fetch", lambda: self.admin.tries("pgrep -u nobody curl").stdout)
            self.ada(f"berth cancel {job}")
            until("its end", lambda: not self.admin.tries("pgrep -u nobody").stdout)
