/**
 * Client for the etcd v3 JSON gateway (etcd 3.4 and later). Fails over to the next endpoint on
 * timeout. Responses have few fields and encode numbers as strings.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { Change, Condition, Contents, StoreRequest, StoreResponse } from "./store.ts";

export type EtcdSettings = {
  /** `http://host:2379`, `https://host:2379`. */
  readonly endpoints: readonly string[];
  /** The prefix of all keys. It ends with a slash. */
  readonly prefix: string;
  readonly user: string;
  readonly password: string;
  readonly tls:
    | {
        readonly ca: string | undefined;
        readonly cert: string | undefined;
        readonly key: string | undefined;
      }
    | undefined;
};

/** Per endpoint. */
const REQUEST_TIMEOUT_MS = 1000;
/** Longer, because etcd's password hashing is slow. */
const LOGIN_TIMEOUT_MS = 2000;
const WATCH_RETRY_MS = 500;

/** The gateway leaves out fields that are zero, false or empty. */
type Json = {
  readonly [field in
    | "ID"
    | "TTL"
    | "code"
    | "error"
    | "grpc_code"
    | "header"
    | "key"
    | "kvs"
    | "message"
    | "mod_revision"
    | "response_range"
    | "responses"
    | "result"
    | "revision"
    | "succeeded"
    | "token"
    | "value"]?: unknown;
};

class EtcdError extends Error {
  /** The gRPC status code; undefined if there was no response. */
  readonly code: number | undefined;
  constructor(message: string, code?: number) {
    super(message);
    this.name = "EtcdError";
    this.code = code;
  }
}

const UNAUTHENTICATED = 16;
/**
 * The token is older than the last change of users or roles. The error code only says that an argument is
 * invalid.
 */
const OLD_TOKEN = /revision of auth store is old/;
const INVALID = 3;
const NOT_FOUND = 5;

export class EtcdClient {
  readonly #settings: EtcdSettings;
  readonly #rangeEnd: string;
  #endpointIndex = 0;
  #token: string | undefined;
  /** Shared by concurrent requests. */
  #login: Promise<void> | undefined;

  constructor(settings: EtcdSettings) {
    this.#settings = settings;
    // The end of the key range: the character after the slash is 0.
    this.#rangeEnd = `${settings.prefix.slice(0, -1)}0`;
  }

  /** Never rejects. */
  async send(request: StoreRequest): Promise<StoreResponse> {
    try {
      return await this.#execute(request);
    } catch (error) {
      return { kind: "failed", why: reasonOf(error) };
    }
  }

  async #execute(request: StoreRequest): Promise<StoreResponse> {
    switch (request.kind) {
      case "grant": {
        const { ID, TTL } = await this.#call("lease/grant", { TTL: String(request.seconds) }, "ID");
        return { kind: "granted", lease: String(ID), seconds: Number(TTL) };
      }
      case "renew": {
        const { result } = await this.#call("lease/keepalive", { ID: request.lease }, "result");
        return { kind: "renewed", seconds: Number((result as Json | undefined)?.TTL ?? 0) };
      }
      case "write": {
        const read = { request_range: { key: this.#key(""), range_end: base64(this.#rangeEnd) } };
        const json = await this.#call(
          "kv/txn",
          {
            compare: request.conditions.map((condition) => this.#compare(condition)),
            success: [...request.changes.map((change) => this.#operation(change)), read],
            failure: [read],
          },
          "header",
        );
        return {
          kind: "written",
          isDone: json.succeeded === true,
          contents: this.#contentsOf(json),
        };
      }
    }
  }

  /** Revokes the lease, which deletes its keys. */
  async revoke(lease: string): Promise<void> {
    try {
      await this.#call("lease/revoke", { ID: lease });
    } catch (error) {
      if (!(error instanceof EtcdError && error.code === NOT_FOUND)) throw error;
    }
  }

  /** Calls `changed` whenever a key under the prefix may have changed, until `signal` aborts. */
  async watch(changed: () => void, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      const endpoint = this.#endpoint;
      try {
        const range = { key: this.#key(""), range_end: base64(this.#rangeEnd) };
        const response = await this.#fetch(endpoint, "watch", { create_request: range }, signal);
        if (response.body === null || !response.ok) throw await errorOf(response);
        for await (const chunk of response.body) {
          changed();
          // etcd leaves the stream open after it cancels a watch, for example for an expired token.
          if (/"canceled":\s*true/.test(Buffer.from(chunk).toString())) break;
        }
      } catch {
        // Missed changes are found when the member reads all keys again.
      }
      if (signal.aborted) return;
      if (endpoint === this.#endpoint) this.#endpointIndex++;
      await delay(WATCH_RETRY_MS);
    }
  }

  get #endpoint(): string {
    const { endpoints } = this.#settings;
    return endpoints[this.#endpointIndex % endpoints.length] ?? "";
  }

  /**
   * Tries each endpoint, with one extra attempt for a new login. A response without `field` is not
   * from etcd.
   */
  async #call(method: string, body: object, field?: keyof Json): Promise<Json> {
    const { endpoints } = this.#settings;
    let last: unknown;
    for (let tries = 0; tries <= endpoints.length; tries++) {
      const at = this.#endpointIndex;
      try {
        const response = await this.#fetch(this.#endpoint, method, body);
        if (!response.ok) throw await errorOf(response);
        const json = (await response.json()) as Json;
        if (field === undefined || json[field] !== undefined) return json;
        throw errorIn(json) ?? new EtcdError(`invalid etcd response: "${field}" is missing`);
      } catch (error) {
        last = error;
        const code = error instanceof EtcdError ? error.code : undefined;
        const isTokenStale = error instanceof EtcdError && OLD_TOKEN.test(error.message);
        const isLoggedOut =
          this.#settings.user !== "" && (code === UNAUTHENTICATED || isTokenStale);
        if (isLoggedOut) this.#token = undefined;
        else if (code === NOT_FOUND || code === INVALID) break;
        else if (this.#endpointIndex === at) this.#endpointIndex++;
      }
    }
    throw last;
  }

  async #fetch(
    endpoint: string,
    method: string,
    body: object,
    signal?: AbortSignal,
  ): Promise<Response> {
    if (this.#settings.user !== "" && this.#token === undefined) {
      this.#login ??= this.#logIn(endpoint).finally(() => {
        this.#login = undefined;
      });
      await this.#login;
    }
    return await this.#post(
      endpoint,
      method,
      body,
      signal ?? AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    );
  }

  async #logIn(endpoint: string): Promise<void> {
    const { user: name, password } = this.#settings;
    const signal = AbortSignal.timeout(LOGIN_TIMEOUT_MS);
    const response = await this.#post(endpoint, "auth/authenticate", { name, password }, signal);
    if (!response.ok) throw await errorOf(response);
    this.#token = String(((await response.json()) as Json).token);
  }

  async #post(
    endpoint: string,
    method: string,
    body: object,
    signal: AbortSignal,
  ): Promise<Response> {
    const { tls } = this.#settings;
    return await fetch(`${endpoint}/v3/${method}`, {
      method: "POST",
      body: JSON.stringify(body),
      headers: this.#token === undefined ? {} : { Authorization: this.#token },
      proxy: false, // http_proxy must not receive cluster traffic or credentials
      redirect: "error",
      signal,
      ...(tls === undefined ? {} : { tls }),
    });
  }

  #key(key: string): string {
    return base64(this.#settings.prefix + key);
  }

  #compare({ key, modified }: Condition): object {
    return {
      key: this.#key(key),
      target: "MOD",
      result: "EQUAL",
      mod_revision: String(modified),
    };
  }

  #operation(change: Change): object {
    const key = this.#key(change.key);
    if (change.kind === "delete") return { request_delete_range: { key } };
    const { value, lease } = change;
    return { request_put: { key, value: base64(value), lease: lease ?? "0" } };
  }

  #contentsOf(json: Json): Contents {
    const responses = (json.responses ?? []) as readonly Json[];
    const range = responses.at(-1)?.response_range as Json | undefined;
    const kvs = (range?.kvs ?? []) as readonly Json[];
    const { prefix } = this.#settings;
    return {
      revision: Number((json.header as Json | undefined)?.revision ?? 0),
      entries: kvs.map(({ key, value, mod_revision }) => ({
        key: text(key).slice(prefix.length),
        value: text(value),
        modified: Number(mod_revision),
      })),
    };
  }
}

const base64 = (plain: string): string => Buffer.from(plain, "utf8").toString("base64");
const text = (encoded: unknown): string =>
  Buffer.from(typeof encoded === "string" ? encoded : "", "base64").toString("utf8");

function reasonOf(error: unknown): string {
  const reason = error instanceof Error ? error.message : String(error);
  // This is the only error reported when the server rejects the client certificate.
  const isEnded = reason.includes("TLS handshake failed");
  return isEnded ? "etcd aborted the TLS handshake: check that it accepts wd_etcd_cert" : reason;
}

async function errorOf(response: Response): Promise<EtcdError> {
  const body = await response.text();
  const [reason = ""] = body.split("\n");
  const other = new EtcdError(`etcd returned HTTP status ${response.status}: ${reason}`);
  try {
    return errorIn(JSON.parse(body) as Json) ?? other;
  } catch {
    return other;
  }
}

/** etcd 3.6 omits the `error` string. Streams nest the status under `error`, with `grpc_code` before 3.6. */
function errorIn(body: Json): EtcdError | undefined {
  if (typeof body.error === "object" && body.error !== null) return errorIn(body.error);
  const [message, code] = [body.message ?? body.error, body.code ?? body.grpc_code];
  if (typeof message !== "string") return undefined;
  return new EtcdError(message, typeof code === "number" ? code : undefined);
}
