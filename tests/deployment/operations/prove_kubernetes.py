"""Applies the manifests to a private Kubernetes control plane. No container runs."""

import json
import secrets

from harness import CommandError, SandboxTest, create_certificate, run, wait_until

from . import manifests
from .manifests import Document, only


class ControlPlane(SandboxTest):
    def setUp(self) -> None:
        etcd = f"http://127.0.0.1:{self.sandbox.reserve_port()}"
        peer = f"http://127.0.0.1:{self.sandbox.reserve_port()}"
        self.start("etcd", "--listen-client-urls", etcd, "--advertise-client-urls", etcd, "--listen-peer-urls", peer)

        certificate, key = create_certificate(self.directory)
        token = secrets.token_hex()
        (self.directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        port = self.sandbox.reserve_port()
        self.start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={port}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            "--token-auth-file=tokens.csv",
            f"--service-account-issuer=https://127.0.0.1:{port}",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            # These two need the controller manager.
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
        )

        cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "locks"}}],
            "current-context": "test",
        }
        self.kubeconfig = self.directory / "kubeconfig"
        self.kubeconfig.write_text(json.dumps(config))
        self.env = {"KUBECONFIG": str(self.kubeconfig), "HOME": str(self.directory)}

        wait_until(lambda: self.kubectl("get", "--raw", "/readyz"), "the API server is ready", retry_on=(CommandError,))
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ["enforce", "warn"]}
        self.create("Namespace", {"metadata": {"name": "locks", "labels": labels}})

    def start(self, program: str, *flags: str) -> None:
        self.sandbox.spawn(program, [program, *flags])

    def kubectl(self, *words: object, stdin: str = "") -> str:
        return run("kubectl", "--warnings-as-errors", *words, stdin=stdin, env=self.env)

    def get(self, name: str) -> Document:
        return dict(json.loads(self.kubectl("get", name, "-o", "json")))

    def create(self, kind: str, document: Document) -> None:
        self.kubectl("create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": kind, **document}))

    def create_pod(self, name: str, template: Document) -> None:
        self.create("Pod", template | {"metadata": template["metadata"] | {"name": name}})

    def test_manifests(self) -> None:
        # The checks share the API server, which is slow to start.
        for check in [self.check_chart, self.check_drain]:
            with self.subTest(check.__name__):
                check()

    def check_chart(self) -> None:
        releases = {
            "plain": {},
            "secure": manifests.SECURE_VALUES,
            "passwords": manifests.documented_values("A password for each node"),
            "sidecar": manifests.documented_values("Expiring tokens"),
            "openshift": manifests.documented_values("OpenShift"),
            "isolated": manifests.documented_values("Network policy"),
        }
        for name, values in releases.items():
            stdin = json.dumps(manifests.REQUIRED_VALUES | values)
            notes = run("helm", "install", name, manifests.CHART, "--values", "-", stdin=stdin, env=self.env)
            self.assertIn(f"deployment/{name}-redlockd -- redlockd bootstrap", notes)

            pod = self.get(f"deployment/{name}-redlockd")["spec"]["template"]
            self.create_pod(name, pod)
            del pod["spec"]["securityContext"]
            self.assertRaisesRegex(CommandError, "violates PodSecurity", self.create_pod, "root", pod)

    def check_drain(self) -> None:
        self.start("kube-scheduler", f"--kubeconfig={self.kubeconfig}", "--secure-port=0", "--leader-elect=false")
        self.kubectl("apply", "-k", manifests.SMALL)
        template = only("StatefulSet", manifests.kustomize(manifests.SMALL))["spec"]["template"]
        # The StatefulSet's controller would add a claim, which no provisioner could bind here.
        template["spec"]["volumes"] = [{"name": "data", "emptyDir": {}}]
        for name in "abc":
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            self.create("Node", {"metadata": metadata, "status": {"capacity": {"cpu": 4, "memory": "8Gi", "pods": 9}}})
            self.create_pod(name, template)
        wait_until(
            lambda: {self.machine_of(pod) for pod in "abc"} == set("abc"),
            "each machine has one pod",
            retry_on=(CommandError,),
        )

        drained = self.machine_of("a")
        self.kubectl("cordon", drained)
        self.kubectl("delete", "pod/a", "--force")
        self.create_pod("a", template)
        wait_until(
            lambda: self.get("pod/a")["status"].get("conditions"), "the scheduler decides", retry_on=(CommandError,)
        )
        self.assertEqual(self.machine_of("a"), "")

        self.kubectl("uncordon", drained)
        wait_until(lambda: self.machine_of("a") == drained, "the pod returns", retry_on=(CommandError,))

    def machine_of(self, pod: str) -> str:
        return str(self.get(f"pod/{pod}")["spec"].get("nodeName", ""))
