"""Commands of Docker's client, and files with sequences of them."""

import shlex
from dataclasses import dataclass

HOSTS = (1, 2)
IMAGE = "box"
PORT = 80
# Labels that identify a container in both worlds, and the host of a container or of a local bridge.
KEY_LABEL = "oracle.key"
HOST_LABEL = "oracle.host"


@dataclass(frozen=True)
class Command:
    """A command without `docker`, the image and our driver. The bridge runs those of all hosts on one."""

    host: int
    words: tuple[str, ...]

    @classmethod
    def parse(cls, line: str) -> "Command":
        """Reads a line such as `1$ run --name web --network app`."""
        host, _, rest = line.partition("$ ")
        if host not in map(str, HOSTS) or not rest:
            raise ValueError(f"not a command: {line}")
        return cls(int(host), tuple(shlex.split(rest)))

    def __str__(self) -> str:
        return f"{self.host}$ {shlex.join(self.words)}"

    @property
    def verb(self) -> str:
        return " ".join(self.words[:2]) if self.words[0] == "network" else self.words[0]

    def values(self, option: str) -> list[str]:
        """Returns the word after each use of an option."""
        return [value for word, value in zip(self.words, self.words[1:]) if word == option]

    def without(self, options: tuple[str, ...]) -> "Command":
        """Returns it without some options and their values."""
        pairs = zip(("", *self.words), self.words)
        return Command(self.host, tuple(word for before, word in pairs if before not in options and word not in options))

    def arguments(self, step: int, driver: list[str]) -> list[str]:
        """Returns the arguments for `docker`. Networks get the options in `driver`, unless they have `-d bridge`."""
        host = ["--label", f"{HOST_LABEL}={self.host}"]
        if self.verb == "network create":
            return [*self.words, *(host if self.values("-d") else driver)]
        if self.verb not in ("run", "create"):
            return list(self.words)
        key = f"{self.values('--name')[0]}@{step}"
        options = [*host, "--label", f"{KEY_LABEL}={key}", "--stop-signal", "KILL"]
        if self.verb == "run":
            options.append("--detach")
        # The container sends its key to each client.
        return [*self.words, *options, IMAGE, "nc", "-ll", "-p", str(PORT), "-e", "sh", "-c", f"echo {key}"]


def parse_sequences(text: str) -> dict[str, list[Command]]:
    """Reads sequences. Each has a line `[title]`, and then a command in each line. `#` starts a comment line."""
    sequences: dict[str, list[Command]] = {}
    title = "untitled"
    for line in map(str.strip, text.splitlines()):
        if line.startswith("["):
            title = line.strip("[]")
        elif line and not line.startswith("#"):
            sequences.setdefault(title, []).append(Command.parse(line))
    return sequences
