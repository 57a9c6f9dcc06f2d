// Client for the coordinator's HTTP API.

import { observeDateHeader } from "./clock.js";

const BASE = new URL("coord/v1/", document.baseURI.split("#")[0]);
const TOKEN_KEY = "rsc-token";
const READ_TIMEOUT_MS = 20_000;
/** Changing many messages at once takes longer than any read. */
const CHANGE_TIMEOUT_MS = 60_000;
const PAGE_SIZE = 1_000;

/** A failed request. `status` is 0 if no response arrived. */
export class ApiError extends Error {
  constructor(status, body, requestId) {
    super(body.message);
    this.status = status;
    this.code = body.errorCode;
    this.inDoubt = Boolean(body.inDoubt);
    this.requestId = requestId;
  }
}

let unauthorizedHandler = () => {};

/** Sets the handler for 401 responses. */
export function onUnauthorized(handler) {
  unauthorizedHandler = handler;
}

export function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN_KEY) !== null;
}

function headers() {
  const token = sessionStorage.getItem(TOKEN_KEY);
  return token ? { authorization: `Bearer ${token}` } : {};
}

/** Joins path segments, percent-encoding each. */
export function path(...segments) {
  return segments.map((segment) => encodeURIComponent(segment)).join("/");
}

export function monitoringPath(group, ...rest) {
  return `monitoring/${adminPath(group, ...rest)}`;
}

export function adminPath(group, ...rest) {
  return path("streams", group.stream, "groups", group.name, ...rest);
}

function url(endpoint) {
  return new URL(endpoint, BASE);
}

const UNKNOWN_OUTCOME = "; the change may have been applied, so check before retrying";

/** Converts an error response to an `ApiError`. */
async function responseError(response, method) {
  const requestId = response.headers.get("x-request-id");
  let body = null;
  try {
    body = await response.json();
  } catch {
    // The body is not JSON, so it probably came from a proxy.
  }
  if (!body || typeof body.message !== "string") {
    const inDoubt = method !== "GET" && response.status >= 500;
    const message = "a proxy responded instead of the coordinator";
    body = { errorCode: "NO_ANSWER", message: message + (inDoubt ? UNKNOWN_OUTCOME : ""), inDoubt };
  }
  return new ApiError(response.status, body, requestId);
}

async function send(method, endpoint, body, { signal, ignoreUnauthorized = false } = {}) {
  // The browser would remove the segment and send the request to another resource.
  if (/(^|\/)\.\.?(\/|$)/.test(endpoint.split("?")[0])) {
    throw new ApiError(
      400,
      { errorCode: "INVALID_REQUEST", message: "no URL can address the name . or .." },
      null,
    );
  }
  const timeoutMs = method === "GET" ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS;
  const signals = [AbortSignal.timeout(timeoutMs)];
  if (signal) signals.push(signal);
  let response;
  try {
    response = await fetch(url(endpoint), {
      method,
      headers: {
        ...headers(),
        accept: "application/json",
        ...(body ? { "content-type": "application/json" } : {}),
      },
      body: body ? JSON.stringify(body) : undefined,
      cache: "no-store",
      credentials: "omit",
      signal: AbortSignal.any(signals),
    });
    observeDateHeader(response.headers.get("date"));
    if (!response.ok) throw await responseError(response, method);
    return await response.json();
  } catch (error) {
    if (signal?.aborted) throw error;
    if (error instanceof ApiError) {
      if (error.status === 401 && !ignoreUnauthorized) unauthorizedHandler();
      throw error;
    }
    const message =
      error.name === "TimeoutError"
        ? `timed out after ${timeoutMs / 1000} s`
        : "the coordinator is unreachable";
    const suffix = method === "GET" ? "" : UNKNOWN_OUTCOME;
    throw new ApiError(
      0,
      { errorCode: "NO_ANSWER", message: message + suffix, inDoubt: method !== "GET" },
      null,
    );
  }
}

export function get(endpoint, options) {
  return send("GET", endpoint, null, options);
}

/** Fetches all pages of a list and concatenates their arrays. */
export async function getAll(endpoint, options, query = {}) {
  const all = {};
  const parameters = new URLSearchParams({ limit: PAGE_SIZE, ...query });
  let after = "";
  for (;;) {
    const { next, ...page } = await get(`${endpoint}?${parameters}${after}`, options);
    for (const [name, value] of Object.entries(page)) {
      all[name] = Array.isArray(value) ? (all[name] ?? []).concat(value) : value;
    }
    if (typeof next !== "string") return all;
    after = `&after=${encodeURIComponent(next)}`;
  }
}

export function post(endpoint, body, options) {
  return send("POST", endpoint, body, options);
}

export function remove(endpoint, body) {
  return send("DELETE", endpoint, body);
}
