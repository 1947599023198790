"""Secrets, and the audit log."""

import json
import os

from cluster import Scenario
from harness import until

VALUE = "p4ss $(id) 'w\"ord"


class Secrets(Scenario):
    @classmethod
    def setUpClass(cls):
        cls.begin(keys="snapshot_entries = 5")
        cls.cluster.agent("n1")

    def test_a_value_reaches_its_tasks_and_no_file_of_berth(self):
        ada = self.ada
        ada(
            "tee value | berth secret set KEY; head -c 900 /dev/urandom > bytes; berth secret set FILE --from-file bytes",
            f"{VALUE}\r\n",
        )
        self.bob("berth secret set KEY", "his")
        job = ada.start(
            'printf %s "$KEY" > got; cmp $FILE bytes && echo $FILE ready; sleep 600',
            secrets=["KEY"],
            secret_files=["FILE"],
        )
        self.assertEqual((ada.dir / "got").read_text(), VALUE)
        self.assertEqual(self.bob.run("echo $KEY", secrets=["KEY"]), "his")
        self.assertEqual(self.admin("berth backup backup > /dev/null; stat -c %a backup"), "600")
        self.assertEqual(self.admin.tries(f"grep -rlF p4ss {self.cluster.dir} backup").stdout, "")
        self.assertNotIn("p4ss", ada(f"berth job {job} -o json; berth secret list; berth events --since 5m"))
        file = ada(f"berth logs {job}").split()[0]
        ada(f"berth cancel {job}")
        until("the end of the file", lambda: not os.path.exists(file))
        self.assertIn("name it in `secret_files`", ada.refused("true", secrets=["FILE"]))

    def test_mistakes_are_told_without_the_value(self):
        for line, reason in {
            "set KEY=p4ss": "cannot be an argument",
            "set KEY p4ss": "cannot be an argument",
            "set MY-KEY": "no name of a variable",
            "set KEY < /dev/null": "empty",
            "set KEY < /dev/zero": "too large",
            "delete NONE": "has no secret",
            "reseal": "may not call",
        }.items():
            told = self.ada.fails(f"berth secret {line}")
            self.assertTrue(reason in told and "p4ss" not in told, told)
        self.ada("berth secret set GONE", "x")
        job = self.ada.submit("true", secrets=["GONE"], hold=True)
        self.ada(f"berth secret delete GONE; berth release {job}")
        self.assertEqual(self.ada.ended(job), "failed")
        self.assertIn("has no secret `GONE`", self.ada(f"berth job {job}"))

    def test_keys_are_rotated_while_masters_run(self):
        keys = self.cluster.own / "keys"
        self.ada("berth secret set OLD", "kept")
        self.admin(f"berth secret new-key {keys}")
        new, old = keys.read_text().split()
        keys.write_text(new)
        self.assertIn("has no key that decrypts", self.ada.refused("true", secrets=["OLD"]))
        keys.chmod(0o644)
        self.assertIn("others may read or write this key", self.ada.refused("true", secrets=["OLD"]))
        self.assertIn("`secret_keys` cannot be used", self.cluster.log("m1"))
        keys.chmod(0o600)
        keys.write_text(f"{new}\r\n\r\n{old}")
        self.admin("berth secret reseal")
        keys.write_text(new)
        self.assertEqual(self.ada.run("echo $OLD", secrets=["OLD"]), "kept")

    def test_the_audit_log_says_who_did_what(self):
        audit = self.cluster.own / "audit"
        audit.rename(audit.with_suffix(".1"))
        job = self.ada.submit("sleep 600")
        self.bob.fails(f"berth cancel {job}; berth hold {job}; berth drain n1")
        self.ada("berth secret set LAST", "x")
        until("the last entry", lambda: "LAST" in audit.read_text())
        lines = [json.loads(line) for line in audit.read_text().splitlines()][-5:]
        self.assertEqual(
            [(line["who"], line["call"], line["object"], line["result"]) for line in lines],
            [
                ("ada", "Jobs/Submit", f"job {job}", "granted"),
                ("bob", "Jobs/Cancel", f"job {job}", "refused"),
                ("bob", "Jobs/Change", f"job {job}", "refused"),
                ("bob", "Nodes/Drain", None, "refused"),
                ("ada", "Secrets/Set", "secret LAST of ada", "granted"),
            ],
        )
        self.assertEqual(lines[2]["action"], "hold")
        self.assertRegex(lines[0]["from"], r"127\.0\.0\.1:\d+")
