"""`checkpoint-store submit`, and jobs whose app changes, on real processes."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from contextlib import suppress
from pathlib import Path

from checkpoint_store.flower import compat
from daemon import BINARY
from flower_hosts import KINDS_APP, Hosts, files_in, uninterrupted
from launcher import stop, wait_until

ACCEPT = ["--accept-runs", "--python", sys.executable]
# `submit` asks the Flower of the first python3 on the path.
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


class Machines(Hosts):
    """Hosts and trainers that accept submitted apps, with a copy of the test app in `source`."""

    def __init__(self, size: int, trainers: int = 0, start: bool = True) -> None:
        super().__init__(size, trainers, start=False)
        self.source = Path(
            shutil.copytree(KINDS_APP, self.folder / "app", ignore=shutil.ignore_patterns("__pycache__"))
        )
        self.app = ACCEPT
        self.options = [*ACCEPT, *["--no-train"] * bool(trainers)]
        for number in range(1, trainers + 1) if start else ():
            self.start_trainer(number)
        self.start(*self.nodes if start else (), options=self.options)

    def refusal(self, *arguments: str) -> str:
        """Run a command line that must exit with 2, and return all its output."""
        code, output = self.attempt(*arguments)
        assert code == 2, f"exit code {code}: {output}"
        return output

    def attempt(self, *arguments: str, node: int = 1) -> tuple[int, str]:
        """Run the command line, and return its exit code and all its output."""
        command = [str(BINARY), *arguments, "--url", self.url(node)]
        ended = subprocess.run(
            command, cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=240
        )
        return ended.returncode, ended.stdout

    def until(self, job: str, state: str, node: int = 1) -> None:
        try:
            wait_until(lambda: self.status(job, node)["state"] == state, f"job {job} to be {state}")
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {self.status(job, node)}\n{self.log()}") from None


class SubmitTest(unittest.TestCase):
    def test_runs_take_turns_and_survive_a_stop_and_the_loss_of_their_host(self) -> None:
        with Machines(3, trainers=2) as machines:
            self.assertIn(
                "runs its ServerApp", machines.command(2, "submit", "app", "--run-config", "nodes=2 hold='hold'")
            )
            self.assertRegex(
                machines.command(3, "submit", "app", "--run-config", "nodes=2 size=9"), "job kinds-2: .*\nit is queued"
            )
            # The machines run what was submitted, not what is in the folder now.
            shutil.rmtree(machines.source)
            machines.wait_for("call 3", count=2)
            self.assertEqual([machines.status(job)["state"] for job in ("kinds", "kinds-2")], ["running", "queued"])

            # The trainers cannot finish round 3, so the next run shows that `stop` has interrupted them.
            self.assertIn("stopped at round 2", machines.command(1, "stop", "--job", "kinds"))
            self.assertIn(uninterrupted(nodes=2, size=9), machines.command(1, "logs", "--job", "kinds-2", "--follow"))

            machines.command(1, "resume", "--job", "kinds")
            machines.wait_for("call 3", count=6)
            first = machines.status("kinds")["host"]
            machines.kill(first)
            machines.wait_for("kinds resumes after round 2", *set(machines.nodes) - {first})
            machines.hold.unlink()
            self.assertIn(uninterrupted(nodes=2), machines.command(first % 3 + 1, "logs", "--job", "kinds", "--follow"))

    def test_each_machine_reports_what_it_lacks_and_a_hopeless_run_frees_the_queue(self) -> None:
        with Machines(2, trainers=1) as machines:
            project = machines.source / "pyproject.toml"
            project.write_text(
                project.read_text().replace("[project]", '[project]\ndependencies = ["flwr", "absent-package>=2"]')
            )
            for role in ("server", "client"):
                path = machines.source / f"kinds/{role}.py"
                path.write_text(
                    f"{path.read_text()}\n"
                    f"if not __import__('os').path.exists('{role}-installed'): import absent_package\n"
                )
            code, output = machines.attempt("submit", "app", "--run-config", "nodes=1")
            self.assertRegex(
                output,
                r"job kinds has failed: nodes 1, 2: "
                r"the app imports absent_package, .* pip install 'absent-package>=2'`",
            )
            self.assertEqual((code, machines.status("kinds")["state"]), (1, "failed"))

            (machines.work / "server-installed").touch()
            self.assertIn(
                "warning: trainer 1 does not train: the app imports absent_package",
                machines.command(1, "submit", "app", "--job", "second"),
            )
            machines.command(1, "rm", "--job", "second", "--force")

            (machines.work / "client-installed").touch()
            machines.command(2, "resume", "--job", "kinds")
            self.assertIn(uninterrupted(nodes=1), machines.command(1, "logs", "--job", "kinds", "--follow"))

    def test_a_machine_that_does_not_meet_the_apps_pins_is_named_and_still_trains(self) -> None:
        with Machines(1, trainers=1) as machines:
            pins = ["flwr[simulation]>=1", "numpy<1", "other; os_name == 'nt'", "absent @ https://token@a.invalid"]
            project = machines.source / "pyproject.toml"
            project.write_text(project.read_text().replace("[project]", f"[project]\ndependencies = {pins}"))
            warning = r"the app asks for numpy<1 \(found [\d.]+\), absent \(not installed\);"
            wait_until(lambda: "online" in machines.command(1, "trainer", "list"), "the trainer to connect")

            output = machines.command(1, "submit", "app", "--run-config", "nodes=1 hold='hold'")
            self.assertRegex(output, f"warning: on trainer 1, {warning}")
            self.assertRegex(machines.command(1, "jobs"), f"trainer 1 .*{warning}")

            machines.hold.unlink()
            log = machines.command(1, "logs", "--job", "kinds", "--follow")
            self.assertRegex(log, f"(?s)On this machine, {warning}.*on trainer 1, {warning}")
            self.assertIn(uninterrupted(nodes=1), log)

    def test_a_run_that_no_machine_can_train_yields_to_the_next(self) -> None:
        with Machines(1) as machines:
            client = Path(shutil.copytree(machines.source, machines.folder / "broken"), "kinds/client.py")
            client.write_text(f"{client.read_text()}\nimport absent_package\n")
            self.assertIn("node 1 does not train", machines.command(1, "submit", "broken", "--job", "broken"))
            self.assertRegex(
                machines.refusal("submit", "app", "--job", "broken"),
                "^error: job broken is running on node 1",
            )
            self.assertIn(
                uninterrupted(nodes=1), machines.command(1, "submit", "app", "--run-config", "nodes=1", "--follow")
            )
            self.assertRegex(machines.status("broken")["last_error"], "no machine can train.*absent_package")

    def test_followers_stand_by_for_a_leader_that_runs_no_apps_and_install_again(self) -> None:
        with Machines(3, trainers=1, start=False) as machines:
            machines.start_trainer(1)
            machines.start(1, wait=False)
            for node in (2, 3):
                (machines.folder / f"store-{node}").mkdir()
            obstacle = machines.folder / "store-3/apps"
            obstacle.touch()
            machines.start(2, 3, options=machines.options)
            machines.elect(1)
            output = machines.command(3, "submit", "app", "--run-config", "nodes=1 hold='hold'")
            self.assertRegex(
                output, "node 2 runs its ServerApp\nwarning: node 3 cannot run the ServerApp: .*cannot unpack"
            )
            machines.wait_for("call 3")
            obstacle.unlink()
            # No election will follow the kill, so node 3 has to be waiting for the lease already.
            machines.wait_for("standing by for the job's lease, because node 1 leads but cannot run", 3)
            machines.kill(2)
            machines.wait_for("kinds resumes after round 2", 3)

    def test_a_bundle_runs_only_where_it_is_accepted_and_changes_need_consent(self) -> None:
        with Machines(2, start=False) as machines:
            machines.start(1, 2)
            self.assertRegex(machines.refusal("submit", "app"), "^error: no reachable host accepts runs")
            machines.kill(2)
            machines.start(2, options=ACCEPT)
            subprocess.run(
                [sys.executable, "-c", "from flwr.cli.app import app; app()", "build", "--app", "app"],
                cwd=machines.folder,
                check=True,
                capture_output=True,
            )
            bundle = next(machines.folder.glob("*.fab")).name
            self.assertIn(
                uninterrupted(nodes=1), machines.command(1, "submit", bundle, "--run-config", "nodes=1", "--follow")
            )
            self.assertEqual([path.parent.name for path in machines.folder.glob("store-*/apps")], ["store-2"])

            again = ["submit", bundle, "--job", "kinds", "--run-config", "nodes=1 hold='other'"]
            code, output = machines.attempt(*again)
            self.assertRegex(
                output,
                "job kinds has reached round 4, but hold has another value. To continue it, add --accept-changes",
            )
            self.assertEqual((code, machines.status("kinds")["state"]), (2, "finished"))
            self.assertIn("resumes after round 4", machines.command(1, *again, "--accept-changes", "--follow"))

    def test_what_is_not_part_of_an_app_is_not_sent(self) -> None:
        with Machines(1, trainers=1) as machines:
            app = machines.source
            outside = machines.folder / "outside"
            outside.touch()
            for name, entry in (("up.fab", "../outside"), ("absolute.fab", str(outside))):
                with zipfile.ZipFile(machines.folder / name, "w") as bundle:
                    bundle.writestr(entry, "text")
            (app / "link").symlink_to(outside)
            cases = [
                (["up.fab"], "leaves the app's folder"),
                (["absolute.fab"], "leaves the app's folder"),
                (["outside"], "it is not a FAB"),
                (["store-1"], "it has no pyproject.toml"),
                (["app", "--include", "link"], "link is a link, and not to a file of the app"),
                (["app", "--run-config", "nods=1"], "the app has no key nods"),
            ]
            for arguments, message in cases:
                self.assertRegex(machines.refusal("submit", *arguments), f"^error: .*{message}")
            self.assertEqual((machines.command(1, "jobs"), outside.read_text()), ("no jobs\n", ""))

            shutil.copy(machines.folder / "cluster.toml", app)
            shutil.copy(machines.folder / "trainer-1.toml", app / "notes.md")
            for name, text in {
                ".gitignore": "link\n*.csv\n!public.csv",
                ".env": "",
                "private.csv": "",
                "public.csv": "",
            }.items():
                (app / name).write_text(text)
            machines.command(1, "submit", "app", "--run-config", "nodes=1", "--include", "public.csv")
            (installed,) = machines.folder.glob("store-1/apps/*")
            self.assertEqual(
                sorted(path.name for path in installed.iterdir()),
                [".submission.json", "kinds", "public.csv", "pyproject.toml"],
            )

    def test_the_project_file_is_sent_as_flower_rewrites_it_and_still_counts_as_the_same_code(self) -> None:
        with Machines(1, trainers=1, start=False) as machines:
            with (machines.source / "pyproject.toml").open("a") as project:
                project.write('# marker\n[tool.flwr.federations.own]\naddress = "marker:9093"\n')
            machines.app = ["--flower", "app", "--python", sys.executable]
            machines.start_trainer(1)
            machines.start(1, options=machines.options)

            machines.command(1, "submit", "app", "--run-config", "nodes=1")
            machines.until("kinds", "finished")
            (installed,) = machines.folder.glob("store-1/apps/*/pyproject.toml")
            self.assertNotIn("marker", installed.read_text())

    def test_an_app_starts_away_from_the_key_and_its_config_stays_private(self) -> None:
        secret = secrets.token_hex()
        with Machines(1, start=False) as machines:
            machines.start(1, options=[*ACCEPT, f"--node-config=token='{secret}'"])
            (machines.work / secret).touch()
            (machines.source / "kinds/__init__.py").write_text("open('marker', 'a').close()")
            temporary = machines.folder / "temporary"
            temporary.mkdir()

            command = [BINARY, "submit", machines.source, "--follow", "--run-config", f"nodes=1 hold='{secret}'"]
            environment = {**os.environ, "TMPDIR": str(temporary), "CHECKPOINT_STORE_URL": machines.url()}
            self.addCleanup(stop, subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL))
            machines.wait_for("call 3")

            self.assertEqual(list(machines.folder.rglob("marker")), [machines.work / "marker"])
            self.assertEqual(os.listdir(temporary), [])
            self.assertEqual((machines.folder / "store-1/apps").stat().st_mode & 0o777, 0o700)
            for process in filter(str.isdecimal, os.listdir("/proc")):
                with suppress(OSError):
                    self.assertNotIn(secret.encode(), Path("/proc", process, "cmdline").read_bytes())

    def test_a_new_job_inherits_nothing_from_a_deleted_one_of_its_name(self) -> None:
        with Machines(1) as machines:
            submit = ["submit", "app", "--job", "kinds", "--follow", "--run-config"]
            machines.command(1, *submit, "nodes=1 output='out/first'")
            self.assertIn("keeps kinds.states and kinds.files", machines.command(1, "rm", "--job", "kinds", "--force"))
            self.assertTrue(files_in(machines.work / "out"))

            (machines.source / "kinds/__init__.py").write_text("import shutil; shutil.rmtree('out', True)")
            self.assertIn(uninterrupted(nodes=1), machines.command(1, *submit, "nodes=1"))
            self.assertEqual(files_in(machines.work / "out"), {})

    @unittest.skipUnless(os.geteuid() == 0, "needs root")
    def test_another_user_of_the_host_cannot_submit(self) -> None:
        with Machines(1) as machines:
            host, port = machines.url().removeprefix("http://").split(":")
            request = (
                r"PUT /v1/jobs/j/app?id=1 HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
            )
            script = f"exec 3<>/dev/tcp/{host}/{port}; printf '{request}' >&3; cat <&3"
            answers = [
                subprocess.check_output(["bash", "-c", script], user=user, cwd="/", text=True) for user in (65534, 0)
            ]
            self.assertEqual([answer.split()[1] for answer in answers], ["403", "400"])


class ContentsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.app = self.home / "repository/apps/mine"
        self.env = {**os.environ, "HOME": str(self.home), "XDG_CONFIG_HOME": str(self.home / ".config")}
        self.write({"pyproject.toml": (KINDS_APP / "pyproject.toml").read_text()})

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.app / name).parent.mkdir(parents=True, exist_ok=True)
            (self.app / name).write_text(text)

    def git(self, folder: str, *arguments: str) -> None:
        subprocess.run(["git", *arguments], cwd=self.app / folder, env=self.env, check=True, capture_output=True)

    def dry_run(self, app: str = ".", *options: str) -> subprocess.CompletedProcess[str]:
        command = [BINARY, "submit", app, "--dry-run", *options]
        return subprocess.run(command, cwd=self.app, env=self.env, capture_output=True, text=True)

    def sent(self, app: str = ".", *options: str) -> list[str]:
        listing = self.dry_run(app, *options)
        self.assertEqual(listing.returncode, 0, listing.stderr)
        return [line.split()[-1] for line in listing.stdout.partition("gets:\n")[2].splitlines()[:-1]]

    def assert_refused(self, message: str, *options: str) -> None:
        listing = self.dry_run(".", *options)
        self.assertEqual((listing.returncode, listing.stdout), (2, ""))
        self.assertIn(message, listing.stderr)

    def test_no_more_is_sent_than_flwr_build_packs(self) -> None:
        self.write(dict.fromkeys(["kinds/server.py", "kinds/client.py"], "app = None"))
        self.write(dict.fromkeys(["patients.csv", "scans/1.png", "conf.yaml", "test_a.py", "README.md"], ""))
        build = [sys.executable, "-c", "from flwr.cli.build import build, Path; build(Path('repository/apps/mine'))"]
        subprocess.run(build, cwd=self.home, env=self.env, check=True, capture_output=True)

        with zipfile.ZipFile(next(self.home.glob("*.fab"))) as bundle:
            self.assertCountEqual([*self.sent(), ".info/CONTENT"], bundle.namelist())

    def test_fab_exclude_is_never_ignored(self) -> None:
        project = (self.app / "pyproject.toml").read_text()
        self.write({"pyproject.toml": project.replace("publisher", 'fab-exclude = ["private/**"]\npublisher')})
        self.write({"private/cohort.md": ""})

        if compat.VERSION < (1, 30):
            self.assert_refused("would ignore fab-exclude")
        else:
            self.assertEqual(self.sent(), ["pyproject.toml"])

    def test_a_further_file_is_sent_only_if_it_is_named(self) -> None:
        self.write(dict.fromkeys(["a.csv", "start.pt", "words/a.txt", "words/b.pt", "models/c.pt", "tls.key"], ""))
        self.write({".gitignore": "*.pt"})
        self.assertEqual(
            self.sent(".", "--include", "./start.pt", "--include", "words/"),
            ["pyproject.toml", "start.pt", "words/a.txt"],
        )

        for path, message in {
            "absent": "no such file",
            "models": "git ignores its files",
            "tls.key": "left out (credential)",
            "../mine": "inside the app's folder",
            ".": "inside the app's folder",
        }.items():
            self.assert_refused(message, "--include", path)

    def test_the_rules_of_the_whole_repository_apply(self) -> None:
        self.git("../..", "init", "--separate-git-dir", "../separate")
        self.git(".", "config", "core.ignoreCase", "true")
        self.write(
            {
                "../../../.gitignore": "*.py",
                "../../../.config/git/ignore": "global.py",
                "../../../separate/info/exclude": "/apps/mine/local.py",
                "../../.gitignore": "data/\n/apps/mine/src/deep/raw\n*.md\n/src",
                "../.gitignore": "\ufeffmine/runs\r\nsite[[:digit:]]/\n{site}/",
                "src/.gitignore": "!public.md\n!.env\n/nested.py",
                "inner/.git/info/exclude": "own.py",
            }
        )
        self.git("inner", "init")
        folders = ["DATA", "src/deep/raw", "runs", "site1", "{site}"]
        ignored = ["global.py", "local.py", "a.md", ":(é)\n*.md", "src/nested.py", "src/.env", "inner/own.py"]
        wanted = ["inner/a.py", "nested.py", "src/a.py", "src/public.md"]
        self.write(dict.fromkeys(ignored + wanted + [f"{folder}/a.py" for folder in folders], ""))
        (self.home / "link").symlink_to(self.app)

        for app in (".", "../mine", str(self.home / "link")):
            self.assertCountEqual(self.sent(app), [*wanted, "pyproject.toml"])
        self.assertIn("gitignore  runs/a.py\n", self.dry_run().stdout)

    def test_the_excludes_file_of_the_repository_applies(self) -> None:
        self.write({"../../../rules": "/apps/mine/private.py", "private.py": "", "src/private.py": ""})
        self.git("../..", "init")
        self.git(".", "config", "core.excludesFile", "~/rules")

        self.assertEqual(self.sent(), ["pyproject.toml", "src/private.py"])

    def test_nothing_is_sent_if_flower_or_git_cannot_be_asked(self) -> None:
        self.assert_refused("--python absent", "--python", "absent")

        self.git("../..", "init")
        (self.app / "../.gitignore").symlink_to(".gitignore")
        self.assert_refused("git cannot say which files it ignores")

        self.env["PATH"] = str(self.home)
        self.assert_refused("install git", "--python", sys.executable)
        shutil.rmtree(self.home / "repository/.git")
        self.assertEqual(self.sent(".", "--python", sys.executable), ["pyproject.toml"])

    def test_the_working_folder_of_a_daemon_is_left_out(self) -> None:
        self.write({"work/data.md": ""})
        self.assertEqual(self.sent(), ["pyproject.toml", "work/data.md"])

        self.write({"node-1.key": ""})
        self.assertEqual(self.sent(), ["pyproject.toml"])

    def test_credentials_and_backups_are_left_out_of_folders_and_bundles(self) -> None:
        self.write(dict.fromkeys(["pi", "notes.txt", "renamed.py"], 'node = 1\nprivate_key = "00"\n'))
        self.write(dict.fromkeys(["tls.key", "a.py~", "a.py.bak", "#a.py#", "node-1.chunks", "j.states/a"], ""))
        self.write({"id": "-----BEGIN OPENSSH PRIVATE KEY-----", "a.py": "private_key = generate()"})
        bundle = shutil.make_archive(str(self.home / "bundle"), "zip", self.app)
        self.write({"saved/backup.json": "", "saved/jobs/j/1.tar": ""})

        for app in (".", bundle):
            self.assertEqual(self.sent(app), ["a.py", "pyproject.toml"])


class ChangeTest(unittest.TestCase):
    def test_a_restart_with_another_config_or_other_files_waits_for_the_user(self) -> None:
        with Machines(1, start=False) as hosts:
            for name in ("conf.yaml", "data.csv", "result.json"):
                (hosts.source / name).write_text("1")
            with (hosts.source / "kinds/server.py").open("a") as server:
                server.write(
                    "\nopen('../app/result.json', "
                    "'a').write('the app has started') if __import__('os').path.exists('../store-1') else None\n"
                )

            def restart(config: str) -> None:
                hosts.start(
                    1, options=["--flower", "app", "--python", sys.executable, "--run-config", f"nodes=1 {config}"]
                )

            (hosts.folder / "store-1").mkdir()
            restart("hold='hold'")
            hosts.wait_for("call 3")
            hosts.kill(1)
            # The app's own result is no change.
            restart("hold='hold'")
            hosts.wait_for("resumes after round 2")
            hosts.kill(1)

            for name in ("conf.yaml", "data.csv"):
                (hosts.source / name).write_text("2")
            restart("")
            hosts.wait_for("giving up")
            hosts.until("kinds", "failed")
            changes = (
                "hold has another value, conf.yaml has changed, data.csv has changed. "
                "To continue it, run `checkpoint-store (.*)`"
            )
            (remedy,) = re.findall(changes, hosts.command(1, "jobs"))
            hosts.command(1, "resume", "--job", "kinds")
            hosts.wait_for("giving up", count=2)
            self.assertEqual(hosts.rounds("kinds")[0], 2)
            hosts.command(1, *remedy.split())
            self.assertEqual(hosts.outcome(), uninterrupted(nodes=1))

            hosts.kill(1)
            restart("size=7")
            hosts.wait_for("job kinds is finished. Since the job started, size is 7 instead of 6")


if __name__ == "__main__":
    unittest.main()
