// Client for `/v1/` on the node that served this page, including its event stream.

const TOKEN = "networkdb-token";
/** Timeout of a request. */
const TIMEOUT_MS = 10_000;
/** Timeout of the event stream; the server sends data at least every 15 seconds. */
const SILENCE_MS = 40_000;
const BACK_OFF_MS = [250, 500, 1000, 2000, 4000, 8000];

/** Callbacks that the page sets. */
export const hooks = {
  /** The node has responded. */
  answered() {},
  /** The agent does not respond. */
  gone() {},
  /** The node requires a token, or rejected the current one. */
  unauthorized() {},
};

/** The agent returned an error. */
export class Refused extends Error {
  constructor(status, problem) {
    super(problem?.detail || problem?.title || `the agent returned status ${status}`);
    this.status = status;
    this.title = problem?.title || `Status ${status}`;
  }
}

/** The node did not respond. */
export class Gone extends Error {}

const storage = () => {
  try {
    return sessionStorage;
  } catch {
    // Without storage, the user must enter the token again after a reload.
    return null;
  }
};

let kept = storage()?.getItem(TOKEN) ?? null;

export const token = {
  get: () => kept,
  set: (text) => {
    kept = text;
    storage()?.setItem(TOKEN, text);
  },
  forget: () => {
    kept = null;
    storage()?.removeItem(TOKEN);
  },
  // Characters that are valid in a header.
  isValid: (text) => /^[\x21-\x7e]+$/.test(text),
};

/** Moves the secret of `networkdb ui` from the address into the storage. Returns true if the address had one. */
function takeSecret() {
  const secret = /^#token=(\w+)$/.exec(location.hash)?.[1];
  if (!secret) return false;
  token.set(secret);
  history.replaceState(null, "", location.pathname);
  return true;
}

takeSecret();
// A browser does not load the page again if only the secret has changed.
addEventListener("hashchange", () => takeSecret() && location.reload());

/** Builds a path from names. Browsers resolve `.` and `..` even if they are escaped, so these names are not possible. */
export function path(...parts) {
  const encoded = parts.map((part) => {
    if (part === "." || part === "..") throw new Refused(0, { detail: `browsers cannot request the name "${part}"` });
    return encodeURIComponent(part);
  });
  return `/v1/${encoded.join("/")}`;
}

const headersWith = (more, bearer = token.get()) => (bearer ? { ...more, Authorization: `Bearer ${bearer}` } : more);

/** Returns true if the node accepts the token. */
export async function isAccepted(bearer) {
  const response = await fetch("/v1/node", { headers: headersWith({}, bearer), cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  return response.status !== 401;
}

/** Requests JSON with a timeout in milliseconds. */
export async function get(target, timeout = TIMEOUT_MS) {
  let response;
  let body = null;
  try {
    response = await fetch(target, { headers: headersWith({}), cache: "no-store", signal: AbortSignal.timeout(timeout) });
    body = await response.text();
  } catch (error) {
    hooks.gone();
    throw new Gone(error.message);
  }
  if (response.status === 401) {
    hooks.unauthorized();
    throw new Refused(401, null);
  }
  hooks.answered();
  let json = null;
  try {
    json = JSON.parse(body);
  } catch {
    throw new Refused(response.status, null);
  }
  if (!response.ok) throw new Refused(response.status, json);
  return json;
}

/** Parser for server-sent events. */
export class EventReader {
  #rest = "";
  #event = { name: "", data: [], id: undefined };
  #emit;

  constructor(emit) {
    this.#emit = emit;
  }

  read(text) {
    const lines = (this.#rest + text).split("\n");
    this.#rest = lines.pop();
    for (const line of lines) this.#line(line.endsWith("\r") ? line.slice(0, -1) : line);
  }

  #line(line) {
    if (line === "") {
      const { name, data, id } = this.#event;
      this.#event = { name: "", data: [], id: undefined };
      if (data.length > 0) this.#emit(name, data.join("\n"), id);
      return;
    }
    const colon = line.indexOf(":");
    const [field, rest] = colon < 0 ? [line, ""] : [line.slice(0, colon), line.slice(colon + 1)];
    const value = rest.startsWith(" ") ? rest.slice(1) : rest;
    if (field === "event") this.#event.name = value;
    else if (field === "data") this.#event.data.push(value);
    else if (field === "id") this.#event.id = value;
  }
}

/** Reads the events of a watch. Reconnects after errors and continues at the last event. */
export class Stream {
  #target;
  #onEvent;
  #onState;
  #lastId = "";
  #stop = null;
  #wake = () => {};

  /** `onEvent` receives the name and data of each event, `onState` the state and, while waiting, the time of the next attempt. */
  constructor(target, onEvent, onState) {
    this.#target = target;
    this.#onEvent = onEvent;
    this.#onState = onState;
  }

  start() {
    if (this.#stop !== null) return;
    this.#stop = new AbortController();
    this.#run(this.#stop.signal);
  }

  stop() {
    if (this.#stop === null) return;
    this.#stop.abort();
    this.#stop = null;
    this.#wake();
    this.#onState("stopped");
  }

  /** Reconnects at once instead of waiting. */
  reconnect() {
    this.#wake();
  }

  async #run(stopped) {
    for (let attempt = 0; !stopped.aborted; attempt += 1) {
      this.#onState("connecting");
      let isRefused = false;
      try {
        await this.#follow(stopped, () => {
          attempt = 0;
          this.#onState("live");
        });
      } catch (error) {
        isRefused = error instanceof Refused;
        if (isRefused && error.status === 401) {
          if (!stopped.aborted) hooks.unauthorized();
          return;
        }
      }
      if (stopped.aborted) return;
      const base = BACK_OFF_MS[Math.min(attempt, BACK_OFF_MS.length - 1)];
      const wait = (isRefused ? Math.max(base, 5000) : base) * (0.75 + Math.random() / 2);
      this.#onState("waiting", Date.now() + wait);
      await new Promise((resolve) => {
        const timer = setTimeout(resolve, wait);
        this.#wake = () => {
          clearTimeout(timer);
          resolve();
        };
      });
    }
  }

  async #follow(stopped, opened) {
    const silence = new AbortController();
    let timer = setTimeout(() => silence.abort(), TIMEOUT_MS);
    try {
      const headers = headersWith(this.#lastId === "" ? {} : { "Last-Event-ID": this.#lastId });
      const signal = AbortSignal.any([stopped, silence.signal]);
      const response = await fetch(this.#target, { headers, cache: "no-store", signal });
      if (!response.ok) throw new Refused(response.status, await response.json().catch(() => null));
      const reader = new EventReader((name, data, id) => {
        if (id !== undefined) this.#lastId = id;
        this.#onEvent(name, JSON.parse(data));
      });
      const chunks = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let isOpen = false;
      for (;;) {
        const { done, value } = await chunks.read();
        if (done || stopped.aborted) return;
        if (!isOpen) opened();
        isOpen = true;
        clearTimeout(timer);
        timer = setTimeout(() => silence.abort(), SILENCE_MS);
        reader.read(value);
      }
    } finally {
      clearTimeout(timer);
    }
  }
}

/** Runs a task periodically, and earlier on request. */
export class Poller {
  #task;
  #period;
  #restFactor;
  #timer = null;
  #isRunning = false;
  #isWanted = false;
  #isOn = false;

  /** Slow tasks run less often: a pause lasts at least `restFactor` times as long as the task. */
  constructor(period, task, restFactor = 4) {
    this.#restFactor = restFactor;
    this.#period = period;
    this.#task = task;
  }

  start() {
    this.#isOn = true;
    this.now();
  }

  stop() {
    this.#isOn = false;
    clearTimeout(this.#timer);
  }

  now() {
    if (!this.#isOn) return;
    if (this.#isRunning) this.#isWanted = true;
    else this.#run();
  }

  async #run() {
    clearTimeout(this.#timer);
    this.#isRunning = true;
    this.#isWanted = false;
    const start = performance.now();
    try {
      await this.#task();
    } catch (error) {
      // The page already shows these two errors; any other is a bug.
      if (!(error instanceof Gone || error instanceof Refused)) console.error(error);
    }
    this.#isRunning = false;
    if (!this.#isOn) return;
    const took = performance.now() - start;
    const pause = Math.max(this.#period - took, this.#restFactor * took);
    this.#timer = setTimeout(() => this.#run(), this.#isWanted ? Math.min(4 * took, 250) : pause);
  }
}
