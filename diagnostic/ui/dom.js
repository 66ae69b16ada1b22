// Builds the elements of the page. All text from the node is inserted as text here and never parsed as HTML.

// Invisible characters and characters that reorder text: controls, direction marks, zero-width characters, line separators,
// tags and unpaired surrogates.
const UNSEEN = /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u115f\u1160\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\u3164\ufeff\ufff9-\ufffb\u{e0000}-\u{e0fff}]|\p{Cs}/gu;

const escapeOf = (found) => {
  const code = found.codePointAt(0);
  return code > 0xffff ? `\\u{${code.toString(16)}}` : `\\u${code.toString(16).padStart(4, "0")}`;
};

/** Escapes invisible characters. */
export const plain = (text) => String(text).replace(UNSEEN, escapeOf);

/** Escapes invisible characters except line breaks and tabs. */
export const plainLines = (text) => text.replaceAll("\r\n", "\n").replace(UNSEEN, (it) => (it === "\n" || it === "\t" ? it : escapeOf(it)));

export const byId = (id) => document.getElementById(id);

/** Announces a message to screen readers. Use it sparingly. */
export const announce = (text) => setText(byId("said"), text);

/** Creates an element. Attributes that start with `on` are event listeners; false and null attributes are omitted. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

/** Creates an element for an untrusted name. Invisible characters are escaped and highlighted. */
export function name(text, tag = "bdi") {
  const element = h(tag, { class: "name", dir: tag === "bdi" ? null : "auto" });
  let at = 0;
  for (const found of text.matchAll(UNSEEN)) {
    if (found.index > at) element.append(text.slice(at, found.index));
    const before = element.lastChild;
    if (before?.className === "unseen-character" && found.index === at) before.textContent += escapeOf(found[0]);
    else element.append(h("span", { class: "unseen-character" }, escapeOf(found[0])));
    at = found.index + found[0].length;
  }
  element.append(text.slice(at));
  return element;
}

/** Sets the text of an element only if it differs, which preserves a selection in it. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const setAttribute = (element, attribute, value) => {
  if (value === null || value === undefined) element.removeAttribute(attribute);
  else if (element.getAttribute(attribute) !== value) element.setAttribute(attribute, value);
};

/**
 * A table that shows a list of items. Columns have a `title`, a function `text`, and optionally `link`, `state`, `hint`,
 * `label`, `class` or `button`. Unchanged rows and cells are not touched, which preserves focus and selection.
 */
export class Table {
  #columns;
  #key;
  #rowState;
  #rows = new Map();
  #body = h("tbody");
  #empty;

  constructor(place, { label, columns, key, rowState, empty }) {
    this.#columns = columns;
    this.#key = key;
    this.#rowState = rowState;
    const heads = columns.map((column) => h("th", { scope: "col", class: column.class }, column.title));
    const table = h("table", { "aria-label": label }, h("thead", {}, h("tr", {}, ...heads)), this.#body);
    this.#empty = h("p", { class: "empty" }, empty);
    place.append(h("div", { class: "scroll", tabindex: "0", role: "group", "aria-label": label }, table), this.#empty);
    this.#empty.hidden = true;
  }

  /** Replaces the text for an empty list. */
  setEmpty(text) {
    this.#empty.textContent = text;
  }

  /** Shows a list of items, or null if it is not loaded yet. */
  show(known) {
    const items = known ?? [];
    this.#empty.hidden = known === null || items.length > 0;
    const wanted = new Set(items.map(this.#key));
    for (const [key, row] of this.#rows) {
      if (wanted.has(key)) continue;
      row.remove();
      this.#rows.delete(key);
    }
    let at = this.#body.firstChild;
    for (const item of items) {
      const key = this.#key(item);
      let row = this.#rows.get(key);
      if (!row) {
        row = this.#newRow();
        this.#rows.set(key, row);
      }
      this.#fill(row, item);
      if (row === at) at = at.nextSibling;
      else this.#body.insertBefore(row, at);
    }
  }

  #newRow() {
    const cells = this.#columns.map((column) => {
      const cell = h("td", { class: column.class });
      if (column.link) cell.append(h("a"));
      if (column.button) cell.append(h("button", { type: "button", onclick: () => column.button(cell.item) }));
      return cell;
    });
    return h("tr", {}, ...cells);
  }

  #fill(row, item) {
    setAttribute(row, "data-state", this.#rowState?.(item));
    this.#columns.forEach((column, index) => {
      const cell = row.cells[index];
      const text = plain(column.text(item));
      cell.item = item;
      const inner = cell.firstElementChild ?? cell;
      setText(inner, text);
      if (column.link) {
        const { href, current } = column.link(item);
        setAttribute(inner, "href", href);
        setAttribute(inner, "aria-current", current ? "true" : null);
        setAttribute(row, "data-current", current ? "" : null);
      }
      if (column.state) setAttribute(cell, "data-state", column.state(item));
      if (column.hint) setAttribute(cell, "title", plain(column.hint(item)));
      if (column.label) setAttribute(inner, "aria-label", plain(column.label(item)));
    });
  }
}

const NUMBER = new Intl.NumberFormat("en");

export const number = (value) => NUMBER.format(value);

/** Formats a number of bytes. */
export function bytes(count) {
  if (count < 1000) return `${Math.round(count)} B`;
  for (const unit of ["kB", "MB", "GB"]) {
    count /= 1000;
    if (count < 999.5 || unit === "GB") return `${count < 10 ? count.toFixed(1) : Math.round(count)} ${unit}`;
  }
  return "";
}

/** Formats a time span with its two largest units. */
export function span(seconds) {
  const whole = Math.floor(seconds);
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const from = units.findIndex(([size]) => whole >= size);
  if (from < 0) return "0 s";
  const parts = units.slice(from, from + 2).map(([size, unit], index) => {
    const left = index === 0 ? whole : whole % units[from][0];
    return [Math.floor(left / size), unit];
  });
  return parts.filter(([count], index) => count > 0 || index === 0).map(([count, unit]) => `${count} ${unit}`).join(" ");
}

/** Formats a time of day. */
export function clock(date, withMillis = false) {
  const two = (value) => String(value).padStart(2, "0");
  const time = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  return withMillis ? `${time}.${String(date.getMilliseconds()).padStart(3, "0")}` : time;
}

const SVG = "http://www.w3.org/2000/svg";

/** Line chart of recent samples, with the latest value as text. */
export class Spark {
  #samples;
  #label;
  #unit;
  #number = h("strong");
  #peak = h("small");
  #svg = document.createElementNS(SVG, "svg");
  #area = document.createElementNS(SVG, "path");
  #line = document.createElementNS(SVG, "path");

  constructor(place, label, unit, samples = 120) {
    this.#label = label;
    this.#unit = unit;
    this.#samples = Array(samples).fill(null);
    this.#svg.setAttribute("viewBox", `0 0 ${samples - 1} 32`);
    this.#svg.setAttribute("preserveAspectRatio", "none");
    this.#svg.setAttribute("role", "img");
    this.#area.setAttribute("class", "area");
    this.#line.setAttribute("class", "line");
    this.#svg.append(this.#area, this.#line);
    place.append(h("div", { class: "spark panel" }, h("span", { class: "label" }, label), this.#number, this.#svg, this.#peak));
  }

  add(value) {
    this.#samples.push(value);
    this.#samples.shift();
    const peak = Math.max(...this.#samples);
    const now = value === null ? "–" : this.#unit(value);
    setText(this.#number, now);
    setText(this.#peak, `peak ${this.#unit(peak)}`);
    this.#svg.setAttribute("aria-label", `${this.#label}, last two minutes: ${now} now, peak ${this.#unit(peak)}`);
    const points = [];
    this.#samples.forEach((sample, x) => {
      if (sample !== null) points.push(`${x},${(30.5 - (sample / (peak || 1)) * 28).toFixed(2)}`);
    });
    const first = this.#samples.findIndex((sample) => sample !== null);
    this.#line.setAttribute("d", points.length ? `M${points.join("L")}` : "");
    this.#area.setAttribute("d", points.length ? `M${first},32L${points.join("L")}L${this.#samples.length - 1},32Z` : "");
  }
}
