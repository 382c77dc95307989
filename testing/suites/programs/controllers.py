"""Keeps the pods of a namespace as its manifests say. Time passes faster than in Kubernetes: see `BACKOFF` and `CRON_INTERVAL`."""

import copy
import time
from pathlib import Path

from ..commands import Failed, expect
from .containers import BACKOFF, Machine, Pod, Spec

# The seconds between two runs of a CronJob, whatever its schedule.
CRON_INTERVAL = 5


class Replicas:
    """A StatefulSet or a Deployment."""

    def __init__(self, namespace: "Namespace", name: str, spec: Spec) -> None:
        self.namespace, self.name, self.spec = namespace, name, spec
        self.pods = list[Pod]()

    def reconcile(self) -> None:
        present = {pod.name for pod in self.pods}
        for name in (f"{self.name}-{number}" for number in range(self.spec["replicas"])):
            if name not in present:
                template = copy.deepcopy(self.spec["template"])
                for volume in (claim["metadata"]["name"] for claim in self.spec.get("volumeClaimTemplates", [])):
                    self.namespace.create_claim(f"{volume}-{name}")
                    template["spec"]["volumes"].append({"name": volume, "persistentVolumeClaim": {"claimName": f"{volume}-{name}"}})
                self.pods.append(self.namespace.create_pod(name, template))


class Job:
    def __init__(self, namespace: "Namespace", name: str, spec: Spec) -> None:
        self.namespace, self.name, self.spec = namespace, name, spec
        # Its latest pod.
        self.pods = list[Pod]()
        self.failures = 0
        self.is_complete = False
        self._starts_at: float | None = 0

    def has_failed(self) -> bool:
        return self.failures > int(self.spec.get("backoffLimit", 6))

    def reconcile(self) -> None:
        if self.is_complete or self.has_failed():
            return
        if self._starts_at is None:
            phase = self.pods[0].phase()
            self.is_complete = phase == "Succeeded"
            if phase == "Failed":
                self._starts_at = time.monotonic() + BACKOFF * 2**self.failures
                self.failures += 1
        elif time.monotonic() >= self._starts_at:
            for pod in self.pods:
                pod.delete()
            self.pods[:] = [self.namespace.create_pod(self.name, self.spec["template"])]
            self._starts_at = None


class CronJob:
    def __init__(self, namespace: "Namespace", name: str, spec: Spec) -> None:
        expect(spec["concurrencyPolicy"] == "Forbid", f"the runs of {name} may overlap")
        self.namespace, self.name, self.spec = namespace, name, spec
        self.pods = list[Pod]()
        self.jobs = list[Job]()
        self._starts_at = time.monotonic() + CRON_INTERVAL

    def reconcile(self) -> None:
        if self.jobs and not self.jobs[-1].is_complete and not self.jobs[-1].has_failed():
            self._starts_at = time.monotonic() + CRON_INTERVAL
            self.jobs[-1].reconcile()
        elif time.monotonic() >= self._starts_at:
            self.jobs.append(Job(self.namespace, self.name, self.spec["jobTemplate"]["spec"]))
            # The new Job then deletes the pod of the one before.
            self.jobs[-1].pods = self.pods

    def successes(self) -> int:
        return sum(job.is_complete for job in self.jobs)

    def attempts(self) -> int:
        """How many of its pods have ended."""
        return self.successes() + sum(job.failures for job in self.jobs)


Controller = Replicas | Job | CronJob
CONTROLLERS: dict[str, type[Controller]] = {"StatefulSet": Replicas, "Deployment": Replicas, "Job": Job, "CronJob": CronJob}


class Namespace:
    def __init__(self, machine: Machine, name: str) -> None:
        self.machine = machine
        self.folder = machine.processes.folder / "namespaces" / name
        # By KIND/NAME, as kubectl writes them.
        self.controllers = dict[str, Controller]()
        # The label `app` that each headless Service selects.
        self._services = dict[str, str]()
        (self.folder / "etc").mkdir(parents=True)
        (self.folder / "etc/host.conf").write_text("multi on\n")

    def create_claim(self, name: str) -> None:
        self.claim(name).mkdir(parents=True, exist_ok=True)

    def claim(self, name: str) -> Path:
        return self.folder / "claim" / name

    def create_pod(self, name: str, template: Spec) -> Pod:
        return Pod(self.machine, self.folder, name, template)

    def create(self, kind: str, name: str, spec: Spec) -> None:
        match kind:
            case "Service" if spec.get("clusterIP") == "None":
                expect(spec.get("publishNotReadyAddresses"), f"the Service {name} hides the pods that are not ready")
                self._services[name] = spec["selector"]["app"]
            case "PersistentVolumeClaim":
                self.create_claim(name)
            case "Service" | "PodDisruptionBudget":
                pass
            case _ if kind in CONTROLLERS:
                expect(f"{kind.lower()}/{name}" not in self.controllers, f"the {kind} {name} already exists")
                self.controllers[f"{kind.lower()}/{name}"] = CONTROLLERS[kind](self, name, spec)
            case _:
                raise Failed(f"this check cannot create a {kind}")

    def pods(self, app: str | None = None) -> list[Pod]:
        """Other threads may call this too."""
        pods = [pod for controller in list(self.controllers.values()) for pod in controller.pods if app in (None, pod.app)]
        return sorted(pods, key=lambda pod: pod.name)

    def cron_job(self, name: str) -> CronJob:
        job = self.controllers[f"cronjob/{name}"]
        assert isinstance(job, CronJob)
        return job

    def delete_pod(self, pod: Pod) -> None:
        pod.delete()
        next(controller for controller in self.controllers.values() if pod in controller.pods).pods.remove(pod)

    def delete(self, controller: str) -> None:
        for pod in self.controllers.pop(controller).pods:
            pod.delete()

    def reconcile(self) -> None:
        for controller in self.controllers.values():
            controller.reconcile()
        # A rename, so that no lookup finds half of the file.
        hosts = self.folder / "etc/hosts.new"
        hosts.write_text("".join(f"{pod.address} {service}\n" for service, app in self._services.items() for pod in self.pods(app)))
        hosts.rename(hosts.with_name("hosts"))
        for pod in self.pods():
            pod.reconcile()
