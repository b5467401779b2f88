// The logged-in user. The token is stored for this tab, so that a reload needs no login; the password
// stays only in memory, to renew the token before it expires.
//
// A loaded page serves one user. When that user leaves, the tab's storage is cleared and the page is loaded again, so
// that no module has to remember to forget.

const STORAGE_KEY = "kvstore.token";
const LOGIN_TIMEOUT_MS = 15_000;
const RENEW_AGAIN_MS = 2000;

let token = null;
let password = null;
let timer = 0;
let ended = false;
const events = new EventTarget();

export const session = {
  get user() {
    return token?.user ?? null;
  },
  // Whether the user has left, and the page is about to be loaded again.
  get ended() {
    return ended;
  },
  get authorization() {
    return token && token.until > Date.now() ? `Bearer ${token.token}` : null;
  },
  // `listener` is called for each new token of this page's user. `options`: as for addEventListener.
  onLogin(listener, options) {
    events.addEventListener("login", listener, options);
  },
  // Throws {status, problem} or a network error.
  async login(user, secret) {
    const response = await fetch("/v1/auth/token", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ user, password: secret }),
      signal: AbortSignal.timeout(LOGIN_TIMEOUT_MS),
    });
    const body = await response.json();
    if (!response.ok) throw Object.assign(new Error(body.detail), { status: response.status, problem: body });
    if (ended) return; // a renewal was under way at the logout

    const issued = { token: body.token, user: body.user, until: Date.now() + body.expires_seconds * 1000 };
    if (token && token.user !== issued.user) {
      leave(issued);
      return;
    }

    token = issued;
    password = secret;
    session.store(STORAGE_KEY, token);
    renewLater();
    events.dispatchEvent(new Event("login"));
  },
  logout: () => leave(null),
  // Stores `value` for this tab, until its user leaves.
  store(key, value) {
    try {
      if (!ended) sessionStorage.setItem(key, JSON.stringify(value));
    } catch {
      // Without storage it does not outlast a reload.
    }
  },
};

// `next`: the token of the user who takes over, or null.
function leave(next) {
  forget();
  if (next) session.store(STORAGE_KEY, next);
  end();
}

function end() {
  ended = true;
  token = password = null;
  clearTimeout(timer);

  // The node may be slow to serve the page again.
  document.body.replaceChildren();
  location.replace(location.pathname);
}

function storedToken() {
  try {
    return JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  } catch {
    return null;
  }
}

function forget() {
  try {
    sessionStorage.clear();
  } catch {
    // Storage is disabled, so it holds nothing.
  }
}

function renewLater() {
  clearTimeout(timer);
  const left = token.until - Date.now();
  timer = setTimeout(renew, Math.min(Math.max(left * 0.7, 1000), 2 ** 31 - 1));
}

async function renew() {
  if (!token || password === null) return;
  try {
    await session.login(token.user, password);
  } catch (error) {
    // After a change of the password, the next refused request asks for the new one.
    if (error.status === 401) password = null;
    else timer = setTimeout(renew, RENEW_AGAIN_MS);
  }
}

// Back can restore an earlier page of this tab, with its token and password, although its user has left on a later one.
addEventListener("pageshow", ({ persisted }) => {
  if (persisted && (ended || storedToken()?.user !== token?.user)) end();
});

token = storedToken();
// Whoever loads the page after the token has expired need not be its user.
if (token && !session.authorization) {
  token = null;
  forget();
}
