// @ts-check
// The steps of a remedy: the words of each in a line, and its command in a box with a button that copies it.

import { announce } from "./dom.js";
import { view } from "./patch.js";

/** @typedef {{ words: string, command?: string, sudo_command?: string }} StepJson */

const CONFIRMATION_MS = 3000;

/**
 * Describes a remedy.
 * @param {{ steps?: StepJson[] }} json
 */
export const remedy = ({ steps = [] }) =>
  view("ol", { class: "steps" }, steps.map((step) => view("li", {},
    view("span", {}, step.words),
    step.command !== undefined && view("span", { class: "paste" },
      view("code", { class: "command" }, step.sudo_command ?? step.command),
      view("button", { type: "button", "data-copy": true, "aria-label": "Copy the command" }, "Copy")))));

document.addEventListener("click", async ({ target }) => {
  if (!(target instanceof HTMLElement) || target.dataset.copy === undefined) return;
  const code = target.previousElementSibling;
  if (code === null) return;
  // The selection shows what was copied. Only a page from localhost or with TLS has the clipboard.
  getSelection()?.selectAllChildren(code);
  const written = navigator.clipboard?.writeText(code.textContent ?? "").then(() => true, () => false);
  const isCopied = (await written) || document.execCommand("copy");
  announce(isCopied ? "Copied" : "The command is selected. Copy it with the keyboard.");
  // Updates of the page would reset an attribute or the text of the button, so the confirmation is an animation.
  if (isCopied) target.animate({ opacity: [1, 1, 0] }, { duration: CONFIRMATION_MS, pseudoElement: "::after" });
});
