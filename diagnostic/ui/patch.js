// @ts-check
// Updates elements to match a description. Unchanged elements are not touched, which preserves focus, selection and scroll position.

import { plain } from "./dom.js";

/**
 * @typedef {Record<string, string | number | boolean | undefined>} Attributes `key` identifies an element among its siblings.
 * @typedef {{ tag: string, attributes: Attributes, children: (View | string)[] }} View Description of an element.
 * @typedef {View | string | false | undefined} Child False and undefined are omitted.
 */

const SVG = "http://www.w3.org/2000/svg";

/** @type {WeakMap<Node, string>} */
const keys = new WeakMap();

/**
 * Describes an element. Text and attributes are never parsed as HTML, and their invisible characters are escaped.
 * @param {string} tag
 * @param {Attributes} [attributes]
 * @param {(Child | Child[])[]} children
 * @returns {View}
 */
export const view = (tag, attributes = {}, ...children) => ({ tag, attributes, children: present(children) });

/**
 * Makes the children of an element match their descriptions.
 * @param {Element} parent
 * @param {(Child | Child[])[]} children
 */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, present(children));
  // An element loses the focus when it moves among its siblings.
  if (focused instanceof HTMLElement && focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}

/** @param {(Child | Child[])[]} children */
const present = (children) => children.flat().filter((child) => child !== false && child !== undefined);

/**
 * @param {Element} parent
 * @param {(View | string)[]} children
 */
function patchChildren(parent, children) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  const wanted = new Map(children.map((child) => {
    const key = typeof child === "string" ? "" : `${child.tag} ${child.attributes.key ?? child.attributes.class ?? ""}`;
    const count = counts.get(key) ?? 0;
    counts.set(key, count + 1);
    return [`${count} ${key}`, child];
  }));
  /** @type {Map<string, ChildNode>} */
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const key = keys.get(node);
    if (key !== undefined && wanted.has(key)) kept.set(key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, child] of wanted) {
    const node = kept.get(key) ?? create(parent, child);
    keys.set(node, key);
    update(node, child);
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Element} parent
 * @param {View | string} child
 * @returns {ChildNode}
 */
function create(parent, child) {
  if (typeof child === "string") return document.createTextNode("");
  return child.tag === "svg" || parent.namespaceURI === SVG ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
}

/**
 * @param {ChildNode} node
 * @param {View | string} child
 */
function update(node, child) {
  if (typeof child === "string") {
    const text = plain(child);
    if (node.nodeValue !== text) node.nodeValue = text;
    return;
  }
  const element = /** @type {Element} */ (node);
  for (const name of new Set([...element.getAttributeNames(), ...Object.keys(child.attributes)])) {
    const value = child.attributes[name];
    if (name === "key") continue;
    const text = value === undefined || value === false ? null : plain(value === true ? "" : value);
    if (text === element.getAttribute(name)) continue;
    if (text === null) element.removeAttribute(name);
    else element.setAttribute(name, text);
  }
  patchChildren(element, child.children);
}
