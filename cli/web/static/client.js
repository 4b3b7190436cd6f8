// Requests to the console's server. The token has its own header: a cookie would also reach other ports, and a proxy
// may need Authorization for its login.

const SILENCE_MS = 8000;
const RETRY_MS = 2000;
const REQUEST_MS = 70000;
const UNREACHABLE = { code: "web.unreachable", message: "the console's server is not responding" };

// A proxy may serve several consoles under one origin, each with its own token.
const TOKEN_KEY = `token ${location.pathname}`;
const otherTabs = new BroadcastChannel(TOKEN_KEY);

export const storedToken = () => sessionStorage.getItem(TOKEN_KEY);

/** Keep a token for this tab, or forget it. */
export const setToken = (token) => (token ? sessionStorage.setItem(TOKEN_KEY, token) : sessionStorage.removeItem(TOKEN_KEY));

/** Return the token in a URL, or undefined. */
export const tokenIn = (url) => /^[^#]*[#?]token=([^#&]*)/.exec(url)?.[1];

/** Move the token out of the address bar and the history. Returns whether there was one. */
export function takeToken() {
  const token = tokenIn(location.href);
  if (token === undefined) return false;
  setToken(token);
  history.replaceState(null, "", location.pathname + location.hash.replace(/^#token=[^#]*/, ""));
  return true;
}

/** Ask this console's other tabs for the token. A new tab starts without one, and localStorage would outlive the tabs. */
export const askOtherTabs = () => otherTabs.postMessage(null);

/** Answer the other tabs, and call `onToken` after taking a token from one. A hidden tab may offer an outdated token. */
export function shareToken(onToken) {
  otherTabs.onmessage = async ({ data: offered }) => {
    if (offered === null) {
      if (storedToken()) otherTabs.postMessage(storedToken());
      return;
    }
    if (offered === storedToken()) return;
    const accepted = await request("", AbortSignal.timeout(REQUEST_MS), { token: offered }).catch(() => null);
    if (!accepted) return;
    setToken(offered);
    onToken();
  };
}

/** Return `path?name=value…` without the empty parameters. */
export function withQuery(path, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "" && value !== false);
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/** A valid token stays as it is. Any other text must still fit into a header, so that the server can reject it. */
const headerValue = (token) => encodeURI(token.toWellFormed()).slice(0, 1000);

async function request(path, signal, { token = storedToken(), ...options } = {}) {
  const headers = { "X-Requested-With": "covey", ...(token && { "X-Covey-Token": headerValue(token) }) };
  // fetch refuses a relative address if the page was opened as `user:password@host`.
  const response = await fetch(new URL(`api/${path}`, location.origin + location.pathname), { signal, headers, ...options });
  const locked = response.headers.get("WWW-Authenticate")?.startsWith("Bearer");
  if (!response.ok) throw { ...(await response.json()).error, status: locked ? 401 : response.status };
  return response;
}

const known = (problem) => (problem instanceof Error ? UNREACHABLE : problem);

// Resource counters and lease tokens can exceed 2^53.
const exact = (_, value, context) =>
  typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source ?? "")
    ? JSON.rawJSON(context.source)
    : value;

const parse = (text) => JSON.parse(text, /\d{16}/.test(text) ? exact : undefined);

/** Fetch JSON. Throws `{code, message, hint}`. Integers that a Number would round stay raw JSON. */
async function fetchJson(path, options) {
  try {
    return parse(await (await request(path, AbortSignal.timeout(REQUEST_MS), options)).text());
  } catch (problem) {
    throw known(problem);
  }
}

export const get = (path) => fetchJson(path);

/** Like `get`, for a query that is too long for an address. */
export const post = (path, value) => fetchJson(path, { method: "POST", body: JSON.stringify(value) });

/** Follow server-sent events and reconnect after a failure or silence. Returns a function that stops it. */
export function follow(path, onEvent, onError) {
  let stopped = false;
  let connection, watchdog;

  async function read() {
    const alive = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => connection.abort(), SILENCE_MS);
    };
    connection = new AbortController();
    watchdog = setTimeout(() => connection.abort(), REQUEST_MS);
    const reader = (await request(path, connection.signal)).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ; ) {
      const { value, done } = await reader.read();
      if (done) throw UNREACHABLE;
      alive();
      const events = (rest + value).split("\n\n");
      rest = events.pop();
      for (const event of events) {
        const data = parse(event.slice(event.indexOf("\ndata: ") + 7));
        if (event.startsWith("event: error")) throw data.error;
        if (!stopped) onEvent(data);
      }
    }
  }

  (async () => {
    while (!stopped) {
      const problem = known(await read().catch((caught) => caught));
      clearTimeout(watchdog);
      if (stopped) return;
      onError(problem);
      if (problem.status === 400 || problem.status === 403) return; // repeating it would not help
      await new Promise((resume) => setTimeout(resume, RETRY_MS));
    }
  })();
  return () => {
    stopped = true;
    connection.abort();
  };
}
