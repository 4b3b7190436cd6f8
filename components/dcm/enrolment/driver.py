"""Runs the `Applicant` state machine against the network, the disk and the registry.

`node/crash_points.py` defines the labels e1 to e8, which are logged steps and crash-injection points.
"""

import asyncio
import logging
import os
import random
from collections import deque

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.dcm.endpoints import join_endpoint
from covey.components.dcm.join_token import NONCE_BYTES
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.membership.bootstrap import bootstrap
from covey.components.dcm.membership.define_driver import DefineDriver
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.state import new_id
from covey.components.dcm.settings import (
    ENROL_IDLE_SECONDS,
    ENROL_TIMEOUT_SECONDS,
    MAX_GREETED_HOSTS,
    SERVER_CHANGE_TIMEOUT_SECONDS,
)
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.registry import call_registry
from covey.config.cluster import ClusterSection, Server
from covey.config.host_port import endpoint
from covey.errors import CoveyError, IdentityUnreadable, SecretFileError

from . import machine, messages
from .announcer import Announcer
from .datagrams import HelloListener
from .heard import HeardMember, HeardMembers
from .local_state import EnrolmentRecord, LocalState
from .machine import Applicant
from .member_search import MemberSearch
from .messages import Announcement, Application, Greeting, Hello, Rejection
from .survey import Surveyor

log = logging.getLogger(__name__)


class Enroller:
    """Enrols this node, and answers the datagrams of others. It does nothing without a `cluster:` section."""

    def __init__(self, rpc: RpcContext, state: LocalState, definer: DefineDriver, search: MemberSearch) -> None:
        self._search = search
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._state = state
        self._definer = definer
        self._machine = Applicant(new_id())
        self._listener = HelloListener(self._respond, self._on_announcement)
        self._surveyor = Surveyor(rpc.local_node, state, self._listener)
        self._announcer = Announcer(rpc.local_node, state, self._listener)
        self._now = asyncio.get_running_loop().time
        # The keys and addresses that have sent a `Hello` while this node was waiting.
        self._greeted: deque[str] = deque(maxlen=MAX_GREETED_HOSTS)
        self._wakeup = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        self._rpc.on_reload.append(self._wakeup.set)
        self._local_node.host.on_new_selection = self._wakeup.set
        self._rpc.other_clusters = self._other_clusters
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._run_rounds(tasks))
                tasks.create_task(self._wake_on_state_change())
        finally:
            self._listener.close()

    async def _wake_on_state_change(self) -> None:
        async for _ in self._local_node.bus.subscribe("dcm.state"):
            self._wakeup.set()

    async def _run_rounds(self, tasks: asyncio.TaskGroup) -> None:
        """Step the machine and perform its actions forever, starting afresh when a reload changes the section."""
        input: machine.Input = machine.Woken()
        section: ClusterSection | None = None
        announcing: asyncio.Task[None] | None = None
        while True:
            if section != self._state.section:
                previous, section, input = section, self._state.section, machine.Woken()
                self._machine.reset_survey()
                if previous and section and previous.name != section.name:
                    # What was heard concerns the other name, so start listening anew.
                    self._listener.close()
                    self._surveyor.heard = HeardMembers()
                if announcing:
                    announcing.cancel()
                announcing = tasks.create_task(self._announcer.run(section)) if section else None
            if section is None:
                self._listener.close()
                self._machine, self._surveyor.heard = Applicant(new_id()), HeardMembers()
                self._rpc.waiting_for = ""
                await self._sleep(None)
                continue
            # The datagrams use UDP on the join port's number, which is the peer port + 1.
            self._listener.listen(
                [address.partition("/")[0] for address in self._local_node.host.selection.present],
                self._local_node.port + 1,
            )
            for effect in self._machine.step(self._state.snapshot(section), input):
                if isinstance(effect, machine.StepReached):
                    reach_step(effect.step, self._local_node)
                elif isinstance(effect, machine.WaitChanged):
                    self._report(effect)
                else:
                    input = await self._perform(section, effect)

    def _report(self, report: machine.WaitChanged) -> None:
        self._rpc.waiting_for = report.waiting_for
        if report.waiting_for and report.new:
            log.warning("enrolment: %s", report.waiting_for)

    async def _perform(self, section: ClusterSection, action: machine.Action) -> machine.Input:
        try:
            if isinstance(action, machine.Sleep):
                # The jitter keeps nodes that booted together from retrying in step.
                await self._sleep(min(action.seconds * random.uniform(0.75, 1.25), ENROL_IDLE_SECONDS))
                return machine.Woken()
            if isinstance(action, machine.Survey):
                return await self._surveyor.survey(section, self._machine.instance)
            if isinstance(action, machine.Bootstrap):
                await self._bootstrap(section)
            elif isinstance(action, machine.Record):
                promoted = self._local_node.require_replica().node.definition_id if action.promoted else ""
                await self._state.save(EnrolmentRecord(section.name, action.cluster_id, promoted))
            elif isinstance(action, machine.Apply):
                await self._apply(action)
            else:
                await self._promote(section)
        except CoveyError as error:
            return machine.Finished(error)
        except OSError as error:
            return machine.Finished(CoveyError(str(error)))
        return machine.Finished()

    async def _sleep(self, seconds: float | None) -> None:
        await wait_for_event(self._wakeup, seconds)
        self._wakeup.clear()

    # --- datagrams --------------------------------------------------------------------------------------------

    def _respond(self, hello: Hello, sender: str) -> Greeting | Rejection:
        """Answer a `Hello`. Only a sender that proves the secret learns this node's status."""
        section = self._state.section
        if section is None or not section.enrol or section.is_standalone:
            response: Greeting | Rejection = Rejection(hello.nonce, "closed")
        else:
            status = self._machine.status(self._state.snapshot(section), self._local_node.key)
            try:
                response = messages.respond_to_hello(self._state.load_secrets(), hello, status)
            except SecretFileError:
                response = Rejection(hello.nonce, "no_secret")
        if isinstance(response, Rejection):
            self._definer.audit_rejection_nowait(f"enrol_{response.reason}", hello.key, sender)
        elif not response.status.holds and (peer := f"{hello.key} {sender}") not in self._greeted:
            self._greeted.append(peer)
            if hello.key != self._local_node.key:
                self._surveyor.note_greeting()
            # A server may have just started, so begin the next round now.
            self._wakeup.set()
        return response

    def _on_announcement(self, announcement: Announcement, host: str, port: int) -> None:
        """Remember a sender that is in a cluster of this name, unless this node is online in that cluster."""
        section = self._state.section
        if section is None or announcement.name != section.name:
            return
        local = self._state.snapshot(section)
        is_own_cluster = announcement.cluster_id == local.defined
        if is_own_cluster and local.online:
            return
        proved = messages.verify_announcement(self._state.readable_secrets(), announcement)
        # The datagram came from the peer port + 1, and servers are identified by their peer port.
        sender = Server(host, port - 1)
        if not is_own_cluster:
            is_new = self._surveyor.heard.add(HeardMember(sender, announcement.cluster_id, proved, self._now()))
            if is_new and proved and not local.defined:
                self._wakeup.set()
        elif proved:
            self._search.note_announcer(sender)

    def _other_clusters(self) -> list[str]:
        section = self._state.section
        defined = self._state.snapshot(section).defined if section else ""
        return self._surveyor.heard.other_clusters(defined, self._now()) if defined else []

    # --- actions ----------------------------------------------------------------------------------------------

    async def _bootstrap(self, section: ClusterSection) -> None:
        async with self._rpc.exclusive():
            # The node may have been defined since the survey that permitted the bootstrap.
            if not self._state.snapshot(section).holds:
                replica = await bootstrap(self._local_node, self._rpc.daemon, section.name)
                log.info("enrolment: bootstrapped the cluster %s (%s)", section.name, replica.cluster.id)
                details = {"name": section.name, "cluster": replica.cluster.id, "servers": list(section.servers)}
                await self._local_node.audit("enrolment", "cluster_define", "done", None, **details)

    async def _apply(self, action: machine.Apply) -> None:
        """Ask a member to define this node, and accept that define while the request is open."""
        local_node, contact = self._local_node, self._surveyor.contacts[action.status.instance]
        original = await asyncio.to_thread(local_node.host.read_original_id)
        if original is None:
            raise IdentityUnreadable(local_node.host.original_id_problem, "see `node: {identity: …}` in the node file")
        hosts = self._state.local_host().ranked_addresses(contact.source)[: messages.MAX_ENDPOINTS]
        endpoints = tuple(endpoint(host, local_node.port) for host in hosts)
        status = action.status
        application = Application(
            status.cluster_id, status.key, local_node.key, os.urandom(NONCE_BYTES), original, local_node.name, endpoints
        )
        # The contact has the UDP port, which is one above the peer port that `join_endpoint` expects.
        target = join_endpoint(endpoint(contact.host, contact.port - 1), status.key)
        body = messages.encode_application(application, messages.Intent(server=action.listed))
        proof = messages.sign_application(contact.secret, application)
        with self._definer.expect_token(messages.derive_token(contact.secret, application)):
            await call_dcm(local_node.bus, node=target, timeout=ENROL_TIMEOUT_SECONDS).enrol(body=body, proof=proof)
        log.info("enrolment: admitted by %s", action.server)

    async def _promote(self, section: ClusterSection) -> None:
        local_node = self._local_node
        number, cluster = local_node.require_replica().node.number, self._state.snapshot(section).defined
        await call_registry(local_node.bus, timeout=SERVER_CHANGE_TIMEOUT_SECONDS).define_server(server=number)
        await local_node.audit("enrolment", "registry_define_server", "done", number=number)
        await self._state.save(EnrolmentRecord(section.name, cluster, local_node.require_replica().node.definition_id))
