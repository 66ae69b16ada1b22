"""Reads the output of `networkdb status --all -o json`.

    advice.py          prints the codes of its findings
    advice.py --words  prints their texts and remedies
    advice.py HOST     prints the commands that they advise on a host, except those that need a decision of the operator

Without an agent, the output is a message, and its commands stand in backquotes.
"""

import json
import re
import sys

DECISIONS = "init join leave rm prune invite rotate install update export apply peer advertise-addr encrypted HOST NEW"
NEEDS_DECISION = re.compile(rf"\b({'|'.join(DECISIONS.split())})\b")


def main() -> None:
    text, host = sys.stdin.read(), "".join(sys.argv[1:])
    try:
        findings = json.loads(text)["findings"]
    except ValueError:
        steps = [{"command": it} for it in re.findall(r"`([^`]+)`|run: (.+)", text) for it in it if it]
        findings = [{"code": "no agent", "text": text, "remedy": "", "steps": steps}]
    if not host:
        return print(", ".join(dict.fromkeys(it["code"] for it in findings)))
    if host == "--words":
        return print("".join(f"    {it['text']}; {it['remedy']}\n" for it in findings), end="")
    steps = [it for finding in findings for it in finding.get("steps", []) if "command" in it]
    here = [it["command"] for it in steps if re.search(f"{host}|(this|any|each) host", it.get("host", host))]
    for command in dict.fromkeys(here):
        if not NEEDS_DECISION.search(command):
            print(command)


if __name__ == "__main__":
    main()
