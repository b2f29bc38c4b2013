"""Plays steps, and judges each. A step is one or more of these actions, separated by `;`, with no wait in between.

| action | meaning |
| --- | --- |
| `set KIND/NAME... OPTION=VALUE...` | create or edit objects; an empty value removes the option |
| `delete KIND/NAME...` | |
| `stop PART`, `start PART` | `orchestrator`, `metallb`, or the `link` between the orchestrator and the API server |
| `restart-api` | |
| `save WHAT` | a `snapshot` of the cluster's etcd, an `export` of its objects, or a `backup` of the server |
| `restore-snapshot`, `restore-backup` | the first leaves MetalLB stopped, the second the orchestrator |
| `rebuild [export [managers] [status]]` | an empty cluster, whose objects will come from Git or from the export |
| `apply PATTERN...` | create the lost objects that match, in this order |
| `inherit pool/NAME` | create it as an IPAddressPool of MetalLB's own |
| `take-over pool/NAME`, `hand-back pool/NAME` | move it to bgplb, and back |
| `release KIND/NAME`, `reassign policy/NAME GATEWAY` | the operator's commands |
"""

import asyncio
import copy
import fnmatch
import json
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing

from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import SERVICES
from tests.contract.kubernetes.recovery_model import manifests, promises
from tests.contract.kubernetes.recovery_model.cluster import Cluster, Link, Watch
from tests.contract.kubernetes.recovery_model.manifests import RESOURCES, WRITTEN, kind_of, name_of, path_of
from tests.contract.kubernetes.recovery_model.model import Model
from tests.contract.kubernetes.recovery_model.server import Server

SETTLE_LIMIT_S = 100.0
"""Above the minute for which a Service waits for the partners that shared its address."""
STUCK_S = 35.0
"""Above the longest back-off of a write."""
SEEN_WITHIN_S = 60.0
QUIET_S = 0.5


@asynccontextmanager
async def playing(folder):
    """Yield a player on a new site. `folder` gets the logs, and every version of every object."""
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(closing(Cluster()))
        await asyncio.to_thread(cluster.start)
        await asyncio.to_thread(cluster.install)
        link = Link(cluster)
        await link.open()
        stack.callback(link.close)
        api = Api(cluster.kubeconfig())
        stack.push_async_callback(api.close)
        player = Player(cluster, link, api, folder, stack.enter_context((folder / "history.jsonl").open("w", 1)))
        stack.push_async_callback(player.close)
        await player.begin()
        yield player


class Player:
    def __init__(self, cluster, link, api, folder, history):
        self._cluster, self._link, self._api, self._folder, self._history = cluster, link, api, folder, history
        self.model = Model(stopped={"orchestrator", "metallb"})
        self._server, self._watch = Server(folder, link.kubeconfig, self._on_route), Watch(api, self._on_event)
        self._violations, self.refusals, self._changed_s, self._may_lag = [], [], 0.0, True
        self._written, self._saved, self._exported = {}, {}, {}

    async def begin(self):
        await self._server.start()
        await self._watch.start()
        await self._start("orchestrator", "metallb")

    async def close(self):
        await self._watch.stop()
        await self._server.close()
        (self._folder / "metallb.log").write_text(self._cluster.log("metallb-controller"))

    def _record(self, **entry):
        self._changed_s = time.monotonic()
        print(json.dumps({"time": time.time(), **entry}), file=self._history)

    def _on_event(self, ref, old, new):
        self._record(ref=ref, object=new)
        self._violations += promises.at_event(self.model, self._watch.objects, ref, old, new)

    def _on_route(self, ref, route):
        self._record(ref=ref, route=route.locator)
        self._violations += promises.at_route(self.model, ref, route)

    async def play(self, step):
        """Return the step's violations."""
        for action in step.split(";"):
            self._record(action=action)
            verb, *words = action.split()
            await getattr(self, "_" + verb.replace("-", "_"))(*words)
        unmet = await self._await_leader() or await self._settle()
        violations, self._violations = dict.fromkeys(self._violations), []
        return [*violations, *unmet, *self._server.crashes()]

    async def _settle(self):
        """Wait until nothing changes and, if everything runs, all is true. Returns what is not."""
        model, objects, began_s = self.model, self._watch.objects, time.monotonic()
        while True:
            await asyncio.sleep(0.2)
            idle_s = time.monotonic() - max(self._changed_s, began_s)
            is_quiet = self._watch.has_reached(self._written) and idle_s > QUIET_S
            is_late = time.monotonic() - began_s > SETTLE_LIMIT_S + len(objects)
            if is_quiet and model.stopped:
                break
            if is_quiet or is_late:
                unmet = list(promises.at_rest(model, objects, self._server))
                if is_quiet and not unmet:
                    model.settle(objects)
                    break
                if is_late or (idle_s > STUCK_S and "AddressTaken" not in str(unmet)):
                    model.settle(objects)
                    return unmet or ["the objects keep changing"]
        return []

    # ---- objects ---------------------------------------------------------------------------------------------------

    async def _write(self, ref, method, body, part=""):
        path = RESOURCES[kind_of(ref)].path if method == "POST" else path_of(ref) + part
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        reply = json.loads(await self._api.call(method, path, {"fieldManager": "operator"}, body, content=content))
        self._written[kind_of(ref)] = max(self._written.get(kind_of(ref), 0), int(reply["metadata"]["resourceVersion"]))

    async def _declare(self, ref, options, method, body):
        """Return False if an admission policy refuses the write."""
        before = copy.deepcopy(self.model)
        self.model.write(ref, options)  # first, because the watch may be faster than the reply
        try:
            await self._write(ref, method, body)
        except ApiError as error:
            if "ValidatingAdmissionPolicy" not in str(error):
                raise
            self.model = before
            self.refusals.append(f"{ref}: {error}")
        return self.model is not before

    async def _set(self, *words):
        changes = dict(word.split("=") for word in words if "=" in word)
        for ref in (word for word in words if "=" not in word):
            old = self.model.declared.get(ref)
            base = old or self.model.lost.get(ref) or manifests.DEFAULTS.get(kind_of(ref), {})
            options = {name: value for name, value in (base | changes).items() if value}
            body = manifests.manifest(ref, options)
            if old is None:
                await self._declare(ref, options, "POST", body)
            else:
                await self._declare(ref, options, "PATCH", manifests.merge_patch(manifests.manifest(ref, old), body))

    async def _delete(self, *refs):
        for ref in refs:
            self.model.delete(ref)
            await self._api.call("DELETE", path_of(ref))

    async def _apply(self, *patterns):
        for ref in (ref for each in patterns for ref in fnmatch.filter(sorted(self.model.lost), each)):
            options = self.model.lost[ref]
            body = self._exported.get(ref) or manifests.manifest(ref, options)
            create = self._declare if kind_of(ref) in WRITTEN else self._create_generated
            if await create(ref, options, "POST", body) and body.get("status"):
                self.model.restore_status(ref, body)
                await self._restore_status(ref, body["status"])

    async def _create_generated(self, ref, _options, method, body):
        """Like a backup tool, skip an object that exists already, or that MetalLB's webhook does not admit."""
        del self.model.lost[ref]
        try:
            await self._write(ref, method, body)
        except ApiError as error:
            if error.code != 409 and "webhook" not in str(error):
                raise
            return False
        return True

    async def _restore_status(self, ref, status):
        try:
            await self._write(ref, "PATCH", {"status": status}, "/status")
        except ApiError as error:
            if error.code != 404 or kind_of(ref) in WRITTEN:  # the leader deletes what it would not have generated
                raise

    # ---- commands --------------------------------------------------------------------------------------------------

    async def _release(self, ref):
        self.model.give_up(ref)
        self.model.may_claim.discard(ref)
        self.model.lost.pop(ref, None)
        await self._server.command("claim", "release", manifests.claim_name(ref), "--reason=gone")

    async def _inherit(self, ref):
        self.model.foreign.add(foreign := f"metallb/{name_of(ref)}")
        await self._write(foreign, "POST", manifests.manifest(foreign, manifests.DEFAULTS["pool"]))

    async def _take_over(self, ref):
        self.model.foreign.discard(f"metallb/{name_of(ref)}")
        self.model.write(ref, self.model.declared.get(ref, manifests.DEFAULTS["pool"]))
        await self._migrate("take-over", ref)

    async def _hand_back(self, ref):
        self.model.foreign.add(f"metallb/{name_of(ref)}")
        self.model.delete(ref)
        await self._migrate("hand-back", ref)

    async def _migrate(self, verb, ref):
        words = ["cluster", verb, name_of(ref), f"--kubeconfig={self._cluster.kubeconfig()}"]
        done = await asyncio.to_thread(CliRunner().invoke, app, words, catch_exceptions=False)
        assert done.exit_code == 0, done.output

    async def _reassign(self, ref, gateway):
        self.model.assignments[ref] = gateway
        await self._server.command("egress", "reassign", f"default/{name_of(ref)}", f"--to={gateway}", "--reason=test")

    # ---- outages and losses ----------------------------------------------------------------------------------------

    async def _stop(self, part):
        if part not in self.model.stopped:
            self.model.stopped.add(part)
            stop = {"orchestrator": self._server.kill_orchestrator, "link": self._link.cut}
            stop.get(part, lambda: self._cluster.kill("metallb-controller"))()

    async def _start(self, *parts):
        for part in parts:
            self.model.stopped.remove(part)
            if part == "orchestrator":
                self._server.start_orchestrator()
            elif part == "metallb":
                await asyncio.to_thread(self._cluster.start_metallb)
            else:
                self._link.is_up = True
            self._may_lag |= part != "metallb"

    async def _await_leader(self):
        """Wait until a leader follows the cluster again, which shows in no object if nothing has changed."""
        if not self._may_lag or self.model.stopped & {"orchestrator", "link"}:
            return []
        self._may_lag, began_s = False, time.monotonic()
        canary = manifests.manifest("service/c0", {"pool": "none", "family": "4"})
        canary["metadata"]["namespace"], path = "bgplb-system", SERVICES.in_namespace("bgplb-system").path
        await self._api.call("POST", path, body=canary)
        while b"NoSuchPool" not in await self._api.call("GET", f"{path}/c0"):
            if time.monotonic() - began_s > SEEN_WITHIN_S:
                return ["the leader does not see a new Service"]
            await asyncio.sleep(0.25)
        print(f"the leader saw a new Service after {time.monotonic() - began_s:.1f} s")
        await self._api.call("DELETE", f"{path}/c0")
        return []

    async def _restart_api(self):
        await self._watch.stop()
        self._cluster.kill()
        await asyncio.to_thread(self._cluster.start_api)
        await self._watch.start()
        self._may_lag = True

    async def _save(self, what):
        self.model.saved.add(what)
        if what == "snapshot":
            await asyncio.to_thread(self._cluster.save_snapshot)
        content = await self._server.back_up() if what == "backup" else dict(self._watch.objects)
        self._saved[what] = copy.deepcopy(self.model), content

    async def _restore_backup(self):
        then, backup = self._saved["backup"]
        await self._stop("orchestrator")
        self.model.replace_store(then)
        await self._server.restore(backup)

    async def _restore_snapshot(self):
        then, objects = self._saved["snapshot"]
        await self._replace_cluster(then.declared, objects, to_snapshot=True)

    async def _rebuild(self, *words):
        self.model.saved.discard("snapshot")
        await self._replace_cluster({}, {}, to_snapshot=False)
        await self._start("metallb")
        if "export" in words:
            then, objects = self._saved["export"]
            how = {"managers": "managers" in words, "status": "status" in words}
            self._exported = {ref: manifests.exported(ref, found, **how) for ref, found in objects.items()}
            self.model.lost |= {ref: then.declared.get(ref, {}) for ref in objects}

    async def _replace_cluster(self, declared, objects, *, to_snapshot):
        await self._stop("metallb")
        await self._watch.stop()
        self.model.lost = {ref: each for ref, each in self.model.lost.items() if kind_of(ref) in WRITTEN}
        self.model.replace_cluster(declared, objects)
        self._watch.objects, self._written, self._exported, self._may_lag = dict(objects), {}, {}, True
        await asyncio.to_thread(self._cluster.lose_data, to_snapshot=to_snapshot)
        await self._watch.start()
