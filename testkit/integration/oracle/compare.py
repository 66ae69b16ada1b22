"""Runs commands in both worlds, and compares the results after each one."""

import asyncio
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Callable

import questions
from commands import Command
from differences import Difference, Step
from questions import Question
from world import State, World

# Silence is an answer, too. The first wait for it is short: if that misleads in one world, the question is repeated.
FIRST_WAIT_SECONDS = 0.25
LAST_WAIT_SECONDS = 4.0

# Returns the next command for the state of the bridge, or None at the end.
Source = Callable[[State], Command | None]


class Mismatch(Exception):
    """The worlds differ in a way that is not allowed."""


class Comparison:
    def __init__(self, bridge: World, ours: World, allowed: list[Difference], deadline_seconds: float) -> None:
        self.bridge = bridge
        self.ours = ours
        self.allowed = allowed
        self.deadline_seconds = deadline_seconds
        # The commands of the current sequence.
        self.commands: list[Command] = []
        # Counts of equal results and of allowed differences, for the summary.
        self.counts: Counter[str] = Counter()
        self.has_diverged = False

    def run(self, source: Source, rng: random.Random, expected: str | None = None) -> None:
        """Runs a sequence from an empty state, until its end or a difference that ends it. It must show the `expected` one."""
        self.commands, self.has_diverged = [], False
        earlier = self.counts.copy()

        def lacking() -> list[str]:
            has_occurred = expected is None or f"allowed {expected}" in self.counts - earlier
            return [] if has_occurred else ["the difference does not occur"]

        self.clear()
        step, state = None, self.bridge.state()
        while command := source(state):
            step = self.execute(command.without(self.bridge.lacking), state)
            before, state = state, step.bridge_after
            if not self.has_diverged:
                keys = {*before.containers, *state.containers}
                changed = {key for key in keys if before.containers.get(key) != state.containers.get(key)}
                self.agree(step, questions.choose(before, state, changed, self.bridge.domains, rng))
            if self.has_diverged:
                return self.wait(lacking)
            self.check_restart(step, state)
        if step:
            def ask_all() -> list[str]:
                # The worlds agree until ours has followed the last command.
                self.agree(step, questions.choose(state, state, set(state.containers), self.bridge.domains, rng))
                return lacking()

            self.wait(ask_all)
            self.wait(self.findings)

    def clear(self) -> None:
        self.wait(lambda: [] if self.bridge.clear() & self.ours.clear() else ["networks remain after their removal"])

    def execute(self, command: Command, bridge_before: State) -> Step:
        self.commands.append(command)
        ours_before = self.ours.state()
        with ThreadPoolExecutor() as pool:
            bridge, ours = pool.map(lambda world: world.run(command, len(self.commands)), (self.bridge, self.ours))
        step = Step(command, bridge, ours, bridge_before, ours_before, self.bridge.state())
        if bridge.code == ours.code:
            self.counts["commands that fail" if bridge.code else "commands that succeed"] += 1
            self.is_allowed(lambda difference: difference.explains_errors(step))
        elif not self.is_allowed(lambda difference: difference.explains_codes(step)):
            raise Mismatch(f"bridge: {bridge}\nours:   {ours}")
        return step

    def agree(self, step: Step, open_questions: list[Question]) -> None:
        """Repeats each question until both worlds give the same answer."""
        seconds = FIRST_WAIT_SECONDS

        def differing() -> list[str]:
            nonlocal open_questions, seconds
            asked, open_questions, lines = open_questions, [], []
            for question, bridge, ours in zip(asked, *asyncio.run(self.ask(asked, seconds))):
                if bridge == ours:
                    self.counts["silences" if bridge == questions.NO_ANSWER else "answers"] += 1
                    self.counts["names found"] += bridge.startswith("NOERROR ['")
                elif not self.is_allowed(lambda difference: difference.explains_answers(step, question, bridge, ours)):
                    open_questions.append(question)
                    lines.append(f"{question}\n    bridge: {bridge}\n    ours:   {ours}")
            seconds = min(seconds * 2, LAST_WAIT_SECONDS)
            return lines

        self.wait(differing)

    async def ask(self, asked: list[Question], seconds: float) -> list[list[str]]:
        states = [self.bridge.state(), self.ours.state()]
        return await asyncio.gather(*(questions.ask_all(asked, state, seconds) for state in states))

    def check_restart(self, step: Step, bridge_after: State) -> None:
        """Checks that a restarted container keeps each address that it keeps on the bridge."""
        if step.command.verb != "restart" or step.bridge.code:
            return
        ours_after = self.ours.state()
        container = bridge_after.named(step.command.words[-1])[0]
        for network in container.endpoints:
            states = (step.bridge_before, bridge_after, step.ours_before, ours_after)
            old, new, our_old, our_new = (it.containers[container.key].endpoints[network].addresses for it in states)
            if old == new and our_old != our_new:
                raise Mismatch(f"bridge: the addresses in {network} stay\nours:   {our_old} become {our_new}")

    def findings(self) -> list[str]:
        outcomes = [engine.run("networkdb", "status") for engine in self.ours.engines]
        return [f"networkdb status: {outcome}" for outcome in outcomes if outcome.code]

    def is_allowed(self, explains: Callable[[Difference], bool]) -> bool:
        difference = next(filter(explains, self.allowed), None)
        if difference:
            self.counts[f"allowed {difference.id}"] += 1
            self.has_diverged |= difference.ends_sequence
        return difference is not None

    def wait(self, complaints: Callable[[], list[str]]) -> None:
        """Calls a function until it returns no complaints. Raises those of the first call that begins after the deadline."""
        deadline, pause = time.monotonic() + self.deadline_seconds, 0.05
        while True:
            is_last = time.monotonic() > deadline
            lines = complaints()
            if not lines:
                return
            if is_last:
                raise Mismatch("\n".join(lines[:8] + [f"and {len(lines) - 8} more"] * (len(lines) > 8)))
            time.sleep(pause)
            pause = min(pause * 2, 1.0)
