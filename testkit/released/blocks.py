"""Prints the blocks of Rust code in some pages and doc comments as one file, with a module for each: blocks.py FILE..."""

import re
import sys

print("//! The blocks of code in the README of `networkdb` and in its reference.")
for path in sys.argv[1:]:
    with open(path) as file:
        text = file.read()
    if path.endswith(".rs"):
        text = "\n".join(re.findall(r"^ *//[/!] ?(.*)", text, re.M))
    languages = ["", "no_run"] if path.endswith(".rs") else ["rust"]
    blocks = [code for language, code in re.findall(r"^```(\w*)\n(.*?)^```", text, re.M | re.S) if language in languages]
    for number, code in enumerate(blocks, 1):
        # Rustdoc hides the lines that begin with `#`, and adds a missing `main`.
        code = re.sub(r"^ *#( |$)", "", code, flags=re.M)
        if "fn main" not in code:
            code = f"fn main() {{\n{code}}}\n"
        name = re.sub(r"\W", "_", path.rsplit(".", 1)[0].lower())
        print(f"\nmod {name}_{number} {{\n{code}}}")
