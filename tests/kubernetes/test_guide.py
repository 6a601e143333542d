"""Follows scripts/kubernetes/README.md on the cluster of `with-cluster`. KUBERNETES_SEED chooses the evictions."""

import base64
import contextlib
import json
import os
import random
import re
import signal
import subprocess
import time
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
SEED = int(os.environ.get("KUBERNETES_SEED", "1"))
EVICTIONS = 30
TIMEOUT_S = 300
# The benchmark is the slowest command: ten nodes train on this machine.
COMMAND_TIMEOUT_S = 1200
STORES = ["store-0", "store-1", "store-2"]
TRAINERS = ["trainer-0", "trainer-1"]
# In the order of their node ids.
HOSTS = STORES + TRAINERS


class CommandFailed(AssertionError):
    pass


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, **options)
    if done.returncode != 0:
        raise CommandFailed(f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


def get(*arguments):
    return json.loads(kubectl("get", *arguments, "--output=json"))


def wait_for(what, attempt):
    """Repeats `attempt` until it returns something true, and returns that. Its commands may fail meanwhile."""
    deadline = time.monotonic() + TIMEOUT_S
    failure = None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except CommandFailed as error:
            failure = error
        time.sleep(2)
    raise AssertionError(f"timed out waiting for {what}") from failure


def pods():
    """Returns the pods that are not being deleted, by host name."""
    staying = [pod for pod in get("pods")["items"] if "deletionTimestamp" not in pod["metadata"]]
    return {pod["spec"]["hostname"]: pod for pod in staying}


def pod_name(host):
    return pods()[host]["metadata"]["name"]


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def ready_hosts():
    return {host for host, pod in pods().items() if is_ready(pod)}


def execute(host, container, *command):
    return kubectl("exec", pod_name(host), "--container", container, "--", *command)


def running_job():
    """Returns the job's status if a trainer holds its lease and it has a checkpoint."""
    jobs = json.loads(kubectl("exec", "statefulset/store", "--", "checkpoint-store", "jobs", "--json"))
    return next((job for job in jobs if job["state"] == "running" and job["round"]), None)


def wait_for_progress():
    """Waits until one trainer has stored another round, and returns its host."""
    first_rounds = {}

    def advanced_host():
        job = running_job()
        if job and job["round"] > first_rounds.setdefault(job["restarts"], job["round"]):
            return HOSTS[job["host"] - 1]
        return None

    return wait_for("another round", advanced_host)


def trainer_hosts():
    """Waits until both trainers are ready and one trains, and returns their hosts by role."""
    wait_for("two ready trainers", lambda: ready_hosts() >= set(TRAINERS))
    active = wait_for_progress()
    [standby] = set(TRAINERS) - {active}
    return {"active": active, "standby": standby}


def wait_for_all_pods():
    wait_for("five ready pods", lambda: ready_hosts() == set(HOSTS))


def request_eviction(name):
    namespace = kubectl("config", "view", "--output=jsonpath={..namespace}")
    path = f"/api/v1/namespaces/{namespace}/pods/{name}/eviction"
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    return kubectl("create", "--raw", path, "--filename=-", input=json.dumps(eviction))


def passed_liveness_probes(pod):
    metrics = kubectl("get", "--raw", "/api/v1/nodes/node/proxy/metrics/probes")
    labels = f'pod_uid="{pod["metadata"]["uid"]}",probe_type="Liveness",result="successful"'
    return int(re.search(rf"{labels}}} (\d+)", metrics)[1])


def reset_back_off():
    """Restarts the Job controller. It doubles its delay with each evicted pod, so the test would take hours."""
    os.kill(int(Path("job-controller.pid").read_text()), signal.SIGKILL)


class GuideTest(unittest.TestCase):
    """Gives each test a namespace and a folder, which keeps the logs of its pods."""

    def setUp(self):
        self.namespace = self._testMethodName.replace("_", "-")
        self.folder = Path(self.namespace)
        self.folder.mkdir()
        (self.folder / "scripts").symlink_to(SCRIPTS)

        kubectl("create", "namespace", self.namespace)
        kubectl("config", "set-context", "--current", "--namespace", self.namespace)
        self.addCleanup(kubectl, "delete", "namespace", self.namespace)
        self.addCleanup(self.keep_logs)

    def keep_logs(self):
        """Links the containers' logs into the folder, because the kubelet deletes them with their pods."""
        for log in Path("logs/pods").glob(f"{self.namespace}_*/*/*.log"):
            name = "-".join(log.parts[-3:]).removeprefix(f"{self.namespace}_")
            with contextlib.suppress(FileExistsError, FileNotFoundError):
                (self.folder / name).hardlink_to(log)

    def follow(self, heading):
        """Runs the guide's first block of commands after `heading`."""
        guide = (SCRIPTS / "kubernetes/README.md").read_text()
        block = re.search(rf"^#+ {heading}\n.*?^```sh\n(.*?)^```", guide, re.DOTALL | re.MULTILINE)
        return run("bash", "-euc", block[1], cwd=self.folder)


class BenchmarkTest(GuideTest):
    def test_the_benchmark_runs(self):
        print(self.follow("Run the benchmark"))

        self.assertEqual(len(list(self.folder.glob("results/run/*/summary.json"))), 1)


class JobTest(GuideTest):
    def setUp(self):
        super().setUp()
        kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
        self.follow("Run your job")
        wait_for_all_pods()
        wait_for_progress()

    def assert_no_restarts(self):
        for host, pod in pods().items():
            status = pod["status"]
            for container in status.get("initContainerStatuses", []) + status.get("containerStatuses", []):
                self.assertEqual(container["restartCount"], 0, f"{host}: {container}")

    def evict(self, host):
        """Evicts as soon as the budget allows it, as `kubectl drain` does. Other pods may still be away."""
        wait_for(f"a pod for {host}", lambda: host in ready_hosts())
        self.assert_no_restarts()
        self.keep_logs()

        name = pod_name(host)
        wait_for(f"the eviction of {host}", lambda: request_eviction(name))
        if host in TRAINERS:
            reset_back_off()

    def cordon(self):
        """Keeps new pods from starting."""
        kubectl("cordon", "node")
        self.addCleanup(kubectl, "uncordon", "node")

    def delete_pods(self, hosts):
        self.keep_logs()
        kubectl("delete", "pods", *map(pod_name, hosts))

    def assert_completes_as_if_undisturbed(self):
        self.follow("Fetch the result")
        self.assert_no_restarts()
        self.assertNotIn("failed", get("job/trainer")["status"])

        state = (self.folder / "result/state.json").read_text()
        epochs = json.loads(state)["epoch"]
        container = ["ctr", "--namespace=k8s.io", "run", "--rm", "docker.io/library/trainer:latest", "undisturbed"]
        undisturbed = run(*container, "python3", "/app/train.py", str(epochs))
        self.assertEqual(state, undisturbed.strip())

        # A trainer that lost its saves and repeated them would have the right result too.
        _, *resumptions = map(int, (self.folder / "result/starts").read_text().split())
        print(f"{epochs} epochs, resumed after {resumptions}")
        self.assertEqual(resumptions, self.last_saves())

    def last_saves(self):
        """Returns the epochs after which a trainer was stopped."""
        logs = "".join(log.read_text() for log in self.folder.glob("*-trainer-0.log"))
        epochs = sorted(map(int, re.findall(r"stopped after epoch (\d+)", logs)))
        self.assertTrue(epochs, "no trainer was stopped")
        return epochs

    def test_each_daemon_has_only_its_own_key(self):
        secret = get("secret/checkpoint-store")["data"]
        # Every file of a key's size, on the image and on all volumes.
        files = "find / ( -path /proc -o -path /sys -o ! -readable ) -prune -o -type f -size 1"
        search = f"{files} -exec sed -n /^private_key/p {{}} +".split()

        for node, host in enumerate(HOSTS, start=1):
            key_file = base64.b64decode(secret[f"node-{node}.key"]).decode()
            [key] = execute(host, "daemon", *search).splitlines()
            self.assertIn(key, key_file)

        for host in TRAINERS:
            self.assertEqual(execute(host, "trainer", *search), "")
            with self.assertRaisesRegex(CommandFailed, "only the daemon's user"):
                execute(host, "trainer", "checkpoint-store", "member", "remove", "1")

    def test_the_budgets_refuse_a_second_eviction(self):
        self.cordon()

        for first, second, *_ in [STORES, TRAINERS]:
            self.evict(first)
            with self.assertRaisesRegex(CommandFailed, "disruption budget"):
                request_eviction(pod_name(second))

        wait_for("both pods' ends", lambda: len(get("pods", "--field-selector=status.phase=Running")["items"]) == 3)
        wait_for_progress()

    def test_the_job_survives_evictions(self):
        self.assertIn("running", self.follow("Watch it"))

        victims = random.Random(SEED).choices([*STORES, "standby", "active"], weights=[1, 1, 1, 1, 3], k=EVICTIONS)
        for number, victim in enumerate(victims, start=1):
            self.evict(victim if victim in STORES else trainer_hosts()[victim])
            print(f"{time.strftime('%X')} seed {SEED}, eviction {number}: {victim}")

        # The standby's next pod finds the job finished, and the other trainer's daemon gone.
        wait_for_all_pods()
        hosts = trainer_hosts()
        self.cordon()
        self.evict(hosts["standby"])
        execute(hosts["active"], "trainer", "touch", "finish")
        wait_for("the trainer's end", lambda: pods()[hosts["active"]]["status"]["phase"] == "Succeeded")
        kubectl("uncordon", "node")

        self.assert_completes_as_if_undisturbed()

        self.follow("Delete it")
        self.assertEqual(get("persistentvolumeclaims,secrets")["items"], [])

    def test_the_job_survives_losing_all_pods_and_a_restart(self):
        self.delete_pods(HOSTS)
        wait_for_all_pods()
        wait_for_progress()

        self.keep_logs()
        self.follow("Restart it")
        wait_for_all_pods()
        execute(wait_for_progress(), "trainer", "touch", "finish")
        self.assert_completes_as_if_undisturbed()

    def test_one_volume_recovers_the_job(self):
        survivor = pods()["store-0"]
        self.cordon()
        kubectl("delete", "persistentvolumeclaims", "data-store-1", "data-store-2", "--wait=false")
        # In this order, the last save cannot reach a quorum without the survivor.
        self.delete_pods(STORES[1:])
        self.delete_pods(TRAINERS)
        kubectl("uncordon", "node")

        def waits_for_refill(host):
            return host in pods() and "too few stores are intact" in kubectl("logs", pod_name(host), "-c", "daemon")

        wait_for("four empty stores", lambda: all(map(waits_for_refill, HOSTS[1:])))

        # Enough probes to restart the survivor, had they failed.
        probe = survivor["spec"]["containers"][0]["livenessProbe"]
        enough = passed_liveness_probes(survivor) + probe["failureThreshold"]
        wait_for("the survivor's probes", lambda: passed_liveness_probes(survivor) >= enough)
        self.assert_no_restarts()
        with self.subTest("no pod is ready without a quorum"):
            self.assertEqual(ready_hosts(), set())

        print(self.follow("Recover"))
        wait_for_all_pods()
        execute(wait_for_progress(), "trainer", "touch", "finish")
        self.assert_completes_as_if_undisturbed()


if __name__ == "__main__":
    unittest.main(verbosity=2)
