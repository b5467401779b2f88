// Requests to the node that serves the page. The content security policy allows no other.
import { encoded } from "./bytes.js";
import { session } from "./session.js";

// A node gives up on a request after 5 s, and says so. One that is silent for much longer is frozen or out of reach.
const RESPONSE_TIMEOUT_MS = 15_000;
const RETRY_MS = 2000;

// An error response of the API (RFC 9457).
export class Problem extends Error {
  constructor(status, body) {
    super(body.detail || body.title || `status ${status}`);
    this.status = status;
    this.body = body;
    this.code = body.code ?? "";
    this.outcome = body.outcome ?? null;
  }
}

// No response arrived.
export class Unreachable extends Error {
  constructor() {
    super("This node does not respond. It may be down, or the network may have failed.");
    this.status = 0;
    this.code = "unreachable";
    // The node may have received the request.
    this.outcome = "unknown";
  }
}

// Whether a request that failed with `error` may succeed later, without anything that the user does.
export const isTransient = ({ status }) => status === 0 || status === 429 || status >= 500;

// Calls `again` when a failed read is worth repeating: after `pauseMs` if the failure may pass, after the next login
// if it needs one. Any other refusal is final: repeating the request would only fill the audit log.
export function retryLater(error, again, pauseMs = RETRY_MS) {
  if (error.status === 401) session.onLogin(() => again(), { once: true });
  else if (isTransient(error)) setTimeout(again, pauseMs);
}

// `parameters` are byte strings or numbers. Those without a value are left out, since the node refuses empty ones.
export function withQuery(path, parameters) {
  const given = Object.entries(parameters).filter(([, value]) => (value ?? "") !== "");
  const query = given.map(([name, value]) => `${name}=${encoded(String(value))}`).join("&");
  return query ? `${path}?${query}` : path;
}

let unauthenticated = () => {};
export const onUnauthenticated = (listener) => (unauthenticated = listener);

// Returns a successful response. Throws Problem, Unreachable, AbortError.
export async function request(method, path, { body, headers = {}, signal } = {}) {
  const { authorization } = session;
  const response = await fetchInTime(path, {
    method,
    body,
    headers: authorization ? { ...headers, Authorization: authorization } : headers,
    signal,
  });
  if (response.ok) return response;

  const problem = await response.json().catch(() => ({}));
  if (response.status === 401) {
    // A login has overtaken this request, so the refusal is out of date.
    if (session.authorization && session.authorization !== authorization) return request(method, path, { body, headers, signal });
    unauthenticated();
  }
  // A proxy that reports a failure may have passed the request on.
  if (response.status >= 500 && !String(problem?.type).startsWith("urn:kvstore:error:")) throw new Unreachable();
  throw new Problem(response.status, problem);
}

// Only the start of the response is timed, since a watch does not end.
async function fetchInTime(path, { signal, ...options }) {
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(new Unreachable()), RESPONSE_TIMEOUT_MS);
  const either = signal ? AbortSignal.any([signal, late.signal]) : late.signal;
  try {
    return await fetch(path, { ...options, signal: either, cache: "no-store", redirect: "error" });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Unreachable();
  } finally {
    clearTimeout(timer);
  }
}

// Like `request`, with JSON bodies.
export async function requestJson(method, path, { json, ...options } = {}) {
  const headers = { Accept: "application/json", ...options.headers };
  if (json !== undefined) {
    headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(json);
  }
  const response = await request(method, path, { ...options, headers });
  try {
    return await response.json();
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Unreachable();
  }
}

// A write that is retried with the same key is applied once.
export function newIdempotencyKey() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}
