"""Checks that the applications behind a forward's TCP ports answer. `ApplicationState` has the rules.

A question takes the place of one of the port's handshakes, so a firewall's rate limit sees no further connection.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from math import inf

from dataplane.nft.clients import Activity
from dataplane.probe.application import (
    BACKEND_ERRORS,
    PRINTER_PORTS,
    SERVER_ERRORS,
    USUAL_PORTS,
    Answer,
    Conversation,
    Question,
    Reaction,
    Speaks,
    guess_protocol,
)
from dataplane.probe.forwards import Handover
from fsm.ports import Clock
from fsm.records.forwarding import EVERY_PORT, Forward, format_ports
from fsm.records.reports import PLAIN, CheckBasis
from fsm.types import Probe
from orchestrator.gateway.client_evidence import REPLY_S, ClientEvidence

INTERVAL_S, STANDBY_INTERVAL_S, RETRY_S = 20.0, 60.0, 4.0
"""Between two questions to a web server: normally, on a gateway that has no say about it, and after an error."""
CONFIRM_S = 10.0
"""How long errors must last to count, and answers to end a failure."""
WEB_PATIENCE_S, PATIENCE_S, MAX_PATIENCE_S = 15.0, 30.0, 50.0
"""How long silence must last to count. It is twice the time of the last answer, if that is longer."""
REFUSED_PAUSE_S, DAY_S = 600.0, 86_400.0
_REFUSALS = {
    HTTPStatus.BAD_REQUEST: DAY_S,
    **dict.fromkeys((401, 403, 407, 421, 429), REFUSED_PAUSE_S),
}
"""The time without a request after a status that log filters count. Django mails its administrators about a 400."""
REFUSAL_BACKOFF = 8
"""Each refusal in a row multiplies that time, as some never forget: Transmission locks everyone out after 100."""
CLOSED_PAUSE_S, GREETED_PAUSE_S = 60.0, 900.0
"""The time without a question after a false suspicion. A server that greets may count the connection."""


class ApplicationState:
    """Decides when and how to ask the application behind one TCP port, and whether it fails. No I/O.

    What a gateway knows about the application at `port` of a backend. Times are on the agent's clock.

    A web server is asked regularly. Any other program is asked only when its clients get nothing, because many count a
    connection without a login against its source, and a ban of the gateway would hit all masqueraded clients.
    """

    def __init__(self, port: int, public_port: int, remembered: Speaks | None) -> None:
        self._guess = guess_protocol(port, public_port)
        self._may_be_web = port not in USUAL_PORTS or USUAL_PORTS[port].is_web
        self.speaks = remembered or self._guess
        self._is_sure = remembered is None and port == 80
        self._has_served = False
        """Whether it has answered a request without a server error. Only then are all errors failures."""
        self.due_s = -inf if self.speaks.is_web else inf
        """When to ask next."""
        self._request_s = self._hint_s = self._suspicion_s = -inf
        """From when to send a request, to follow a client's hint, and to follow a suspicion."""
        self._refusals_in_a_row = 0
        self._last_took_s = 0.0
        self._was_dropped = False
        self._bad_since_s = self._good_since_s = inf
        self.dropping_since_s = inf
        """Since when it has closed connections at once, as it did not before."""
        self.is_decided = not self.speaks.is_web
        self.error = ""
        self.failing_since_s = inf

    @property
    def patience_s(self) -> float:
        least_s = WEB_PATIENCE_S if self.speaks.is_web else PATIENCE_S
        return max(least_s, min(2 * self._last_took_s, MAX_PATIENCE_S))

    @property
    def is_recovering(self) -> bool:
        return bool(self.error) and self._good_since_s < inf

    @property
    def has_sent_error(self) -> bool:
        """Whether its last answer was an error. The data that clients get is then no proof."""
        return self._bad_since_s < inf

    def question(self, host: str, now_s: float) -> Question:
        return Question(self.speaks, host, guessed=not self._is_sure, request=now_s >= self._request_s)

    def needs_clients(self, now_s: float) -> bool:
        """Return whether what clients get could add to the questions."""
        return not self.speaks.is_web or now_s < self._request_s or self._was_dropped

    def may_be_suspected(self, now_s: float) -> bool:
        """A port that has never sent data need not answer its clients."""
        if self.speaks.is_web:
            return self._was_dropped and not self._has_served and now_s >= self._suspicion_s
        return self.speaks is not Speaks.UNKNOWN and self.due_s == inf and now_s >= self._suspicion_s

    def on_suspicion(self, now_s: float, *, may_be_selective: bool) -> None:
        """Ask, because clients get nothing. Unless the server `may_be_selective`, it must not drop the question."""
        self.due_s, self._has_served = now_s, not may_be_selective

    def on_client_data(self, looks_like: Speaks, now_s: float) -> None:
        """Try the protocol that a client seems to get. That is only a hint, because it may be inside another one."""
        # A TLS port may refuse plain requests in HTTP.
        is_news = not self.speaks.is_web or (self.speaks, looks_like) == (Speaks.HTTP, Speaks.TLS)
        if looks_like is not Speaks.OTHER and is_news and self._may_be_web and now_s >= self._hint_s:
            self.speaks, self._is_sure = looks_like, looks_like is Speaks.HTTP
            self.due_s, self._request_s, self._hint_s = now_s, -inf, now_s + DAY_S
        elif self.speaks is Speaks.UNKNOWN:
            self.speaks = Speaks.OTHER

    def on_port_closed(self) -> None:
        """Start afresh, because another program may take the port."""
        if self._guess.is_web and not self.speaks.is_web:
            self.speaks = self._guess
        self._is_sure = self._has_served = False
        self._refusals_in_a_row = 0
        self._hint_s = self._request_s = self._suspicion_s = -inf
        self.due_s, self.is_decided = -inf if self.speaks.is_web else inf, not self.speaks.is_web
        self.error = ""
        self.failing_since_s = self._bad_since_s = self.dropping_since_s = inf

    def on_answer(self, question: Question, answer: Answer, took_s: float, now_s: float, *, has_say: bool) -> None:
        """Learn from an answer, and plan the next question. See `ApplicationChecks.update` for `has_say`."""
        is_dropped = self._was_dropped = answer.reaction is Reaction.DROPPED
        counts = (has_say or bool(self.error)) if is_dropped else question.speaks.is_web
        error = self._error_of(answer, took_s) if counts else ""
        self.dropping_since_s = min(self.dropping_since_s, now_s) if is_dropped and error else inf
        if answer.reaction is Reaction.ANSWERED or not error:
            self._learn(question, answer, now_s)
        if error:
            self._bad_since_s, self._good_since_s = min(self._bad_since_s, now_s), inf
            if self.error or not self.is_decided or now_s - self._bad_since_s >= CONFIRM_S:
                self._fail(error, now_s)
            self.due_s = now_s - took_s + (RETRY_S if self.speaks.is_web else INTERVAL_S)
            return
        if not self.speaks.is_web:
            pause_s = GREETED_PAUSE_S if answer.reaction is Reaction.ANSWERED else CLOSED_PAUSE_S
            self.due_s, self._suspicion_s = inf, now_s if self.error else now_s + pause_s
            self._has_served = False
        elif is_dropped and not self._has_served:
            self.due_s, self._suspicion_s = now_s + REFUSED_PAUSE_S, now_s + CLOSED_PAUSE_S
        else:
            interval_s = INTERVAL_S if has_say else STANDBY_INTERVAL_S
            self.due_s = now_s - took_s + (interval_s if self._is_sure else RETRY_S)
        self._last_took_s = took_s
        self._pass(now_s)

    def on_silence(self, waited_s: float, now_s: float, *, after_tls: bool) -> None:
        if not self.error or self.is_recovering:  # the text would change with every call
            what = "completes the TLS handshake, but has not answered" if after_tls else "has not answered"
            self._fail(f"the port is open, but the application {what} for {waited_s:.0f} s", now_s)

    def on_clients_served(self, now_s: float, *, gave_up: bool = False) -> None:
        """Clients get data, although the questions get none. After `gave_up`, the protocol is in doubt."""
        self._is_sure &= not gave_up
        if self.dropping_since_s < inf:
            self._has_served, self.dropping_since_s = False, inf
        if not self.speaks.is_web:
            self.due_s, self._suspicion_s = inf, now_s + CLOSED_PAUSE_S
        self._pass(now_s)

    def on_time(self, now_s: float, period_s: float) -> None:
        """End a failure late enough for the other gateways, which connect every `period_s`, to have had an answer."""
        if self.error and now_s - self._good_since_s >= CONFIRM_S + period_s:
            self.error, self.failing_since_s = "", inf

    def _error_of(self, answer: Answer, took_s: float) -> str:
        if answer.status in BACKEND_ERRORS:
            return f"the application answers with {answer.text}, so the backend behind that proxy fails"
        if answer.status in SERVER_ERRORS and self._has_served:
            return f"the application answers with {answer.text}"
        if answer.reaction is Reaction.DROPPED and self._has_served:
            return "the application closes connections at once"
        if answer.reaction is not Reaction.ANSWERED and took_s >= self.patience_s:
            return "the port is open, but the application does not answer"
        return ""

    def _learn(self, question: Question, answer: Answer, now_s: float) -> None:
        if answer.speaks.is_web:
            if answer.status and answer.speaks is Speaks.HTTP and question.speaks is not Speaks.HTTP:
                self.speaks, self._is_sure = Speaks.HTTP, False  # that status is about our TLS, or no reply at all
                return
            self.speaks, self._is_sure = answer.speaks, True
            if answer.status in _REFUSALS or answer.reaction is Reaction.CLOSED:
                pause_s = _REFUSALS.get(answer.status or 0, REFUSED_PAUSE_S)
                self._request_s = now_s + pause_s * REFUSAL_BACKOFF**self._refusals_in_a_row
                self._refusals_in_a_row += 1
                self._has_served = False
            elif answer.status and answer.status not in (*BACKEND_ERRORS, *SERVER_ERRORS):
                self._has_served, self._hint_s, self._refusals_in_a_row = True, -inf, 0
        elif answer.reaction is Reaction.ANSWERED:
            self.speaks, self._is_sure, self._has_served = answer.speaks, False, False
        elif answer.reaction is Reaction.DROPPED or (question.speaks is Speaks.HTTP and not question.request):
            self._is_sure |= answer.reaction is not Reaction.DROPPED
        elif self._is_sure:  # a server that restarts closes a connection too
            self._is_sure = False
        elif question.speaks.is_web or question.speaks is Speaks.TLS:
            self.speaks, self._has_served = Speaks.UNKNOWN, False

    def _fail(self, error: str, now_s: float) -> None:
        self.error, self.is_decided = error, True
        self.failing_since_s, self._good_since_s = min(self.failing_since_s, now_s), inf

    def _pass(self, now_s: float) -> None:
        self.is_decided, self._bad_since_s, self._good_since_s = True, inf, min(self._good_since_s, now_s)


SECOND_S = 6.0
"""When a second connection joins one that has no answer, since that may be lost. There is never a third: a program
that resumes would count them all against the gateway."""
WEB_LIMIT_S, LIMIT_S = 75.0, 3600.0
"""When a connection is given up. A proxy usually reports a silent backend after 60 s."""
LOOK_S, LOOK_CACHE_S = 15.0, 3.0
"""How often the owner reads what clients get. All ports do so at the same time, and share the reading."""
SEVERAL = 2
"""The unanswered connections of clients that cause a question."""
MAX_EXPLAINED = 4096
MAX_PORTS = 32
"""The most ports of a range whose applications are checked."""


class KnownProtocols:
    """What the backends' ports speak, by HOST:PORT. `save` gets it, to be passed as `known` after a restart.

    An application that hangs could not show it again.
    """

    def __init__(
        self, known: Mapping[str, str] | None = None, save: Callable[[Mapping[str, str]], None] = lambda _: None
    ) -> None:
        self._known, self._save = dict(known or {}), save

    def get(self, target: str) -> Speaks | None:
        return next((each for each in Speaks if each == self._known.get(target)), None)

    def set(self, target: str, speaks: Speaks) -> None:
        if self._known.get(target) != speaks:
            self._replace(self._known | {target: str(speaks)})

    def retain(self, forwards: Iterable[Forward]) -> None:
        """Forget the ports to which none of `forwards` leads."""
        by_host: dict[str, list[Forward]] = {}
        for each in forwards:
            by_host.setdefault(each.to, []).append(each)

        def is_used(target: str) -> bool:
            host, _, port = target.rpartition(":")
            same = by_host.get(host.strip("[]"), ())
            return port.isdecimal() and any(x.to_port <= int(port) <= x.translated(x.end_port) for x in same)

        self._replace({target: speaks for target, speaks in self._known.items() if is_used(target)})

    def _replace(self, known: dict[str, str]) -> None:
        if known != self._known:
            self._known = known
            self._save(known)


@dataclass(frozen=True, slots=True)
class _Asked:
    question: Question
    conversation: Conversation
    task: asyncio.Task[Answer]
    started_s: float


class _Port:
    """The questions to one port, and its unanswered clients."""

    def __init__(self, forward: Forward, port: int, clock: Clock, known: KnownProtocols) -> None:
        self._clock, self._known = clock, known
        self.target = _target(forward, port)
        self.state = ApplicationState(forward.translated(port), port, known.get(self.target))
        self._saved = self.state.speaks
        self.asked: list[_Asked] = []
        self.was_asked = False
        self.silent_since_s = inf
        self.waiting: set[tuple[bytes, bytes]] = set()
        self.explained: set[tuple[bytes, bytes]] = set()
        """The connections that have caused a question already. The keepalives of idle ones must not cause more."""
        self.looked_s = -inf

    def wants_connection(self, now_s: float) -> bool:
        if self.asked:
            return len(self.asked) == 1 and now_s - self.asked[0].started_s >= SECOND_S
        return now_s >= self.state.due_s

    def ask(self, conversation: Conversation) -> None:
        now_s = self._clock.now()
        question = self.state.question(self.target, now_s)
        task = asyncio.create_task(conversation.run(question), name=f"application check of {self.target}")
        task.add_done_callback(lambda _: conversation.close())
        self.asked.append(_Asked(question, conversation, task, now_s))
        self.was_asked, self.silent_since_s = True, min(self.silent_since_s, now_s)

    def collect(self, now_s: float, *, has_say: bool) -> None:
        """Pass on the first answer, which ends the other question too."""
        for each in [x for x in self.asked if x.task.done()]:
            self.asked.remove(each)
            if (answer := each.task.result()).reaction is not Reaction.LOST:
                self.state.on_answer(each.question, answer, now_s - each.started_s, now_s, has_say=has_say)
                self.cancel()
                return

    def judge_silence(self, now_s: float, served_s: float, *, counts: bool) -> None:
        """`served_s` is when a client last got data. Unless silence `counts`, it only prolongs a failure."""
        state, first = self.state, self.asked[0]
        is_over = now_s - first.started_s >= (WEB_LIMIT_S if state.speaks.is_web else LIMIT_S)
        after_tls = any(each.conversation.has_received for each in self.asked)
        if served_s > self.silent_since_s and not (after_tls or state.has_sent_error):
            self.silent_since_s = served_s
            state.on_clients_served(now_s, gave_up=is_over)
            if not state.speaks.is_web:
                self.cancel()
                return
        is_confirmed = len(self.asked) > 1 and now_s - self.asked[-1].started_s >= SECOND_S
        waited_s = now_s - self.silent_since_s
        if waited_s >= state.patience_s and is_confirmed and (counts or state.error or not state.is_decided):
            state.on_silence(waited_s, now_s, after_tls=after_tls)
        if is_over:
            self.asked.pop(0).task.cancel()

    def remember(self) -> None:
        if self.state.speaks is not self._saved and self.state.is_decided and not self.asked:
            self._saved = self.state.speaks
            self._known.set(self.target, self._saved)

    def cancel(self) -> None:
        for each in self.asked:
            each.task.cancel()
        self.asked, self.silent_since_s, self.waiting = [], inf, set()


class ApplicationChecks:
    """Checks the first port of `forward`, and those others that have sent data to clients.

    `local` says that the service runs on this gateway, so that another gateway has one of its own.
    """

    def __init__(
        self, forward: Forward, clock: Clock, clients: ClientEvidence, known: KnownProtocols, *, local: bool
    ) -> None:
        self._forward, self._clock, self._clients, self._known, self._local = forward, clock, clients, known, local
        self._checked = forward.ports if forward.check == EVERY_PORT else forward.ports[:1]
        self._ports: dict[int, _Port] = {}
        self._look = -1.0
        self._excluded: int | None = None

    def handover(self, excluded: int | None) -> Handover | None:
        """Return who wants the connection of the next attempt. The port `excluded` has a check of the user's."""
        self._excluded = excluded
        if excluded in self._ports:
            self._ports.pop(excluded).cancel()
        self._port(self._forward.port)
        now_s = self._clock.now()
        return next((Handover(n, x.ask) for n, x in self._ports.items() if x.wants_connection(now_s)), None)

    def on_port_closed(self, port: int | None) -> None:
        if port in self._ports:
            self._ports[port].cancel()
            self._ports[port].state.on_port_closed()

    async def update(self, period_s: float, *, has_clients: bool) -> None:
        """Evaluate the answers, and what clients get. `period_s` is the time between two attempts of the check.

        A backend that serves one client at a time gives no answer meanwhile. A gateway has a say about that only if
        it would know of the client.
        """
        now_s, has_say = self._clock.now(), has_clients or self._local
        for number, port in list(self._ports.items()):
            port.collect(now_s, has_say=has_say)
            if port.asked and now_s - port.asked[0].started_s >= SECOND_S:
                port.judge_silence(now_s, await self._served_s(number) if has_clients else -inf, counts=has_say)
            elif (
                has_clients
                and (since_s := port.state.dropping_since_s) < inf
                and await self._served_s(number) > since_s
            ):
                port.state.on_clients_served(now_s)
            port.state.on_time(now_s, period_s)
            port.remember()
        if has_clients and self._look != now_s // LOOK_S:
            self._look = now_s // LOOK_S
            if len(self._checked) > 1 or any(each.state.needs_clients(now_s) for each in self._ports.values()):
                await self._look_at_clients()

    def result(self, period_s: float) -> tuple[Probe, str, CheckBasis]:
        """Return the worst result of the ports, its error and its basis."""
        if failing := next((each for each in self._ports.values() if each.state.error), None):
            state = failing.state
            # By then every other gateway would have asked, and would fail too if the cause were behind them all.
            settle_s = max(INTERVAL_S, period_s) + period_s + CONFIRM_S
            unsettled = state.is_recovering or self._clock.now() - state.failing_since_s < settle_s
            basis = CheckBasis(unsettled=unsettled, shared=not self._local, application=True)
            return Probe.FAILING, f"{failing.target}/tcp: {state.error}", basis
        is_open = any(each.was_asked and not each.state.is_decided for each in self._ports.values())
        return Probe.UNKNOWN if is_open else Probe.PASSING, "", PLAIN

    def close(self) -> None:
        for port in self._ports.values():
            port.cancel()

    def _port(self, number: int) -> _Port | None:
        is_exempt = number == self._excluded or self._forward.translated(number) in PRINTER_PORTS
        if number not in self._ports and not is_exempt and len(self._ports) < MAX_PORTS:
            self._ports[number] = _Port(self._forward, number, self._clock, self._known)
        return self._ports.get(number)

    async def _served_s(self, number: int) -> float:
        """Return when the port last sent data to a client."""
        read_s, activities = await self._clients.of_tcp(self._forward.address)
        return read_s - activities.get(number, Activity()).sent_data_s

    async def _look_at_clients(self) -> None:
        read_s, activities = await self._clients.of_tcp(self._forward.address, LOOK_CACHE_S)
        for number, activity in activities.items():
            if number not in self._checked:
                continue
            has_sent = activity.sent_data_s < inf
            is_of_interest = has_sent or number in self._ports or self._known.get(_target(self._forward, number))
            port = self._port(number) if is_of_interest else None
            if port is None or port.asked or not port.state.needs_clients(read_s):
                continue
            if has_sent:
                port.state.on_client_data(_looks_like(activity), read_s)
            await self._find_unanswered(number, port, activity, read_s)

    async def _find_unanswered(self, number: int, port: _Port, activity: Activity, read_s: float) -> None:
        """A handshake without data is only a first sign, because scanners and other checks send nothing more."""
        if read_s - activity.sent_data_s > port.looked_s:
            port.waiting.clear()
        is_new = read_s - activity.answered_s > port.looked_s - REPLY_S
        port.looked_s = read_s
        if is_new and activity.answered_s < activity.sent_data_s and port.state.may_be_suspected(read_s):
            found = await self._clients.waiting(self._forward.address, number, activity.sent_data_s)
            port.waiting |= found.clients - port.explained
            if len(port.waiting) >= SEVERAL:
                port.explained = port.waiting | (
                    port.explained if len(port.explained) < MAX_EXPLAINED else found.clients
                )
                port.state.on_suspicion(read_s, may_be_selective=found.may_be_selective)


def _looks_like(activity: Activity) -> Speaks:
    return Speaks.TLS if activity.sent_tls_s < inf else Speaks.HTTP if activity.sent_http_s < inf else Speaks.OTHER


def _target(forward: Forward, port: int) -> str:
    return format_ports(forward.to, forward.translated(port), forward.translated(port))
