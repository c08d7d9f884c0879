/**
 * Client startup, up to the point where server connections are needed: TLS negotiation, the startup
 * packet and authentication.
 */

import {
  type ClientAccess,
  finishLogin,
  reauthenticate,
  secretForMethod,
  secretOf,
  uncheckedPassword,
} from "../../core/auth/access.ts";
import { equalSecrets } from "../../core/auth/bytes.ts";
import { BackendRefused } from "../../core/auth/client.ts";
import {
  type AuthExchange,
  type BackendSecret,
  type PassThroughClient,
  type RequestedAuth,
  runExchange,
} from "../../core/auth/exchange.ts";
import type { HbaRule } from "../../core/auth/hba.ts";
import type { HbaRules } from "../../core/auth/hba_index.ts";
import {
  type HbaLookupResult,
  type HostLookup,
  hbaRefusal,
  type LocalInterface,
  matchHba,
} from "../../core/auth/hba_match.ts";
import {
  type HbaMethod,
  requiresKnownUser,
  requiresServerTrust,
} from "../../core/auth/hba_options.ts";
import type { ScramKeyCache } from "../../core/auth/key_cache.ts";
import type { Credential } from "../../core/auth/password.ts";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import {
  authenticateMd5,
  authenticateScram,
  type ClientLogin,
  type ClientProof,
} from "../../core/auth/server.ts";
import { AuthenticationFailed, ProtocolViolation } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { PoolSettings } from "../../core/config/pools/resolve.ts";
import type { StartupPacket } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Channel } from "../transport/channel.ts";
import type { Conn, ServerTls } from "../transport/conn.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import type { AuthQueryResult, ServerPasswords } from "./auth_query.ts";
import { configuredSecret, forcedSecret, hasForcedLogin } from "./forced_user.ts";
import { authenticateByRule, type LoginChecks } from "./rule.ts";
import { cachedRule, hbaClientOf } from "./rule_cache.ts";

export type LoginDeps = {
  /** Undefined when `ssl` is off or its files cannot be used. */
  readonly tls: ServerTls | undefined;
  /**
   * Undefined when enable_pool_hba is off. "broken": the file cannot be used, so every client is refused.
   */
  readonly hba: HbaRules | "broken" | undefined;
  readonly allowClearText: boolean;
  /** Whether backend_password_file or backend_password_command is set. */
  readonly hasPasswordSource?: boolean;
  readonly interfaces: readonly LocalInterface[];
  resolve(lookup: HostLookup): Promise<readonly string[]>;
  /** Whether servers can identify pgpool by `ident`. */
  readonly runsIdentServer?: (() => Promise<boolean>) | undefined;
  /** The user's pool_passwd entry. */
  credentialOf(user: string): Credential | undefined;
  /** The key for AES passwords in pgpool.conf. */
  poolKey?(): PoolKey | undefined;
  /** The reason for a missing entry, other than that the file lacks it. */
  passwordProblem?(): string | undefined;
  /** auth_query lookups for users missing from pool_passwd. */
  readonly serverPasswords?: ServerPasswords | undefined;
  /** External authentication: peer, ident, LDAP and PAM. */
  readonly loginChecks?: LoginChecks | undefined;
  readonly scramKeys: ScramKeyCache;
  /** 32 random bytes, per process. */
  readonly processSecret: Uint8Array;
  /**
   * The iteration count of the last successful SCRAM verifier. Unknown users get the same count, to
   * prevent user enumeration.
   */
  readonly lastVerifier: { iterations?: number };
};

/** A parsed startup packet. */
export type ClientStartup = {
  readonly user: string;
  readonly database: string;
  /** Empty when the client has sent none. */
  readonly applicationName: string;
  readonly major: number;
  readonly minor: number;
  readonly parameters: ReadonlyMap<string, string>;
  /** The startup packet for the servers, with parameters sorted by name. */
  readonly packet: Uint8Array;
  /** The packet as a string. Connections are reused only for identical packets. */
  readonly key: string;
  /** A replication connection, which is neither pooled nor parsed. */
  readonly replication: boolean;
  /** False for logical replication (`replication=database`), which can also run SQL. */
  readonly physicalReplication: boolean;
};

/** The startup packet for a pool's servers: `user` and `database` are the server's names. */
export type StartupRequest = ClientStartup & {
  /** The packet as the client sent it. */
  readonly client: ClientStartup;
  /** As resolved at login. */
  readonly pool: PoolSettings;
  /** Separates pools with the same server packet. It is part of `key`. */
  readonly poolKey: string;
  /** For `target=standby`: the client's only node. */
  readonly standby?: NodeId;
};

export type FirstRequest =
  | { readonly kind: "session"; readonly request: ClientStartup }
  | { readonly kind: "cancel"; readonly processId: number; readonly secretKey: Uint8Array }
  /** Unknown protocol. The connection is closed without a response, as in Pgpool-II. */
  | { readonly kind: "foreign" };

const sslAccepted = Uint8Array.of(0x53);
/** The `N` response to SSLRequest or GSSENCRequest. */
const encryptionRefused = Uint8Array.of(0x4e);

export async function firstRequest(
  channel: Channel,
  tls: ServerTls | undefined,
): Promise<FirstRequest> {
  let tlsRequested = false;
  let gssRequested = false;
  for (;;) {
    const packet = await channel.startupPacket();
    switch (packet.kind) {
      case "SSLRequest":
        if (tlsRequested) throw new ProtocolViolation("unexpected SSLRequest");
        tlsRequested = true;
        await negotiateTls(channel, tls);
        break;
      case "GSSENCRequest":
        if (gssRequested) throw new ProtocolViolation("unexpected GSSENCRequest");
        gssRequested = true;
        channel.conn.send(encryptionRefused);
        break;
      case "DirectTls":
        if (tls === undefined) return { kind: "foreign" };
        tlsRequested = true;
        await channel.secure(channel.conn.startServerTls(tls, Buffer.concat(channel.takeRest())));
        break;
      case "CancelRequest": {
        const { processId, secretKey } = packet;
        return { kind: "cancel", processId, secretKey: secretKey.slice() };
      }
      case "StartupMessage":
        if (packet.major !== 3) return { kind: "foreign" };
        return { kind: "session", request: requestOf(packet) };
    }
  }
}

async function negotiateTls(channel: Channel, tls: ServerTls | undefined): Promise<void> {
  if (tls === undefined || channel.conn.tls !== undefined) {
    channel.conn.send(encryptionRefused);
    return;
  }
  // Bytes received before the handshake may be injected (CVE-2021-23214).
  if (channel.hasUnread) throw new ProtocolViolation("received unencrypted data after SSL request");
  channel.conn.send(sslAccepted);
  await channel.secure(channel.conn.startServerTls(tls));
}

type StartupMessage = Extract<StartupPacket, { kind: "StartupMessage" }>;

/** Caches parsed packets, since an application sends the same one on every connection. */
const recentRequests = new GenerationalCache<ClientStartup>({ countMax: 256 });

const keyOf = ({ buffer, byteOffset, length }: Uint8Array): string =>
  Buffer.from(buffer, byteOffset, length).toString("latin1");

function requestOf(packet: StartupMessage): ClientStartup {
  const cacheKey = keyOf(packet.raw);
  const cached = recentRequests.get(cacheKey);
  if (cached !== undefined) return cached;
  const request = parseStartup(packet);
  recentRequests.set(cacheKey, request);
  return request;
}

export function parseStartup({
  parameters,
  major,
  minor,
}: Pick<ClientStartup, "parameters" | "major" | "minor">): ClientStartup {
  const user = parameters.get("user") ?? "";
  if (user === "") {
    throw new AuthenticationFailed("no PostgreSQL user name specified in startup packet", {
      sqlstate: "28000",
    });
  }
  const sorted = new Map([...parameters].sort(([a], [b]) => (a < b ? -1 : a > b ? 1 : 0)));
  const bytes = encodeFrontend({ kind: "StartupMessage", major, minor, parameters: sorted });
  const replication = parameters.get("replication") ?? "";
  return {
    user,
    database: parameters.get("database") || user,
    applicationName: parameters.get("application_name") ?? "",
    major,
    minor,
    parameters,
    packet: bytes,
    key: Buffer.from(bytes).toString("latin1"),
    replication: !["", "0", "off", "false", "no"].includes(replication.toLowerCase()),
    // Exactly the values that PostgreSQL reads as true, since pool_hba.conf depends on it.
    physicalReplication: /^(t|tr|tru|true|y|ye|yes|on|1)$/i.test(replication),
  };
}

/**
 * Drives a client's login from HBA matching until all servers have accepted it. The client is
 * prompted only once, even if several servers request authentication.
 */
export class Authenticator {
  readonly #deps: LoginDeps;
  readonly #channel: Channel;
  readonly #request: ClientStartup;
  #access: ClientAccess;
  /** Set only after pgpool has verified the client. */
  #forcedPool: PoolSettings | undefined;
  /** Set only after pgpool has verified the client. */
  #externalSecret: BackendSecret | undefined;
  #reliesOnServerTrust = false;
  #isLookedUp = false;
  #outage: AuthQueryResult["outage"];
  #proof: ClientProof | undefined;
  /** Serializes the servers' requests so that each can reuse the previous proof. */
  #queue: Promise<unknown> = Promise.resolve();
  readonly #secrets = new Map<RequestedAuth, Promise<BackendSecret>>();
  #failure: { readonly error: unknown } | undefined;

  private constructor(
    deps: LoginDeps,
    channel: Channel,
    request: ClientStartup,
    hbaMethod: HbaMethod | undefined,
  ) {
    this.#deps = deps;
    this.#channel = channel;
    this.#request = request;
    const { allowClearText } = deps;
    const login = loginOf(deps, channel.conn, request);
    this.#access = { login, hbaMethod, allowClearText };
  }

  /** Authenticates the client by pool_hba.conf if that is in use. Otherwise the servers decide. */
  static async begin(
    deps: LoginDeps,
    channel: Channel,
    request: ClientStartup,
  ): Promise<Authenticator> {
    const { hba } = deps;
    if (hba === undefined) return new Authenticator(deps, channel, request, undefined);
    const { rule, rules } = await ruleFor(hba, deps, channel, request);
    const authenticator = new Authenticator(deps, channel, request, rule.method);
    const needsEntry = requiresKnownUser(rule.options);
    if (needsEntry || isPasswordMethod(rule.method)) await authenticator.#lookUp();
    // The servers can still verify a cleartext password.
    if (authenticator.#outage !== undefined && (needsEntry || rule.method !== "password"))
      throw authenticator.#outage;
    authenticator.#proof = await authenticateByRule({
      ...{ rule, rules, loginChecks: deps.loginChecks },
      login: authenticator.#access.login,
      conn: channel.conn,
      runAuth: (exchange) => authenticator.#runAuth(exchange),
      rolesOf: () => rolesOf(deps, request),
    });
    if (!requiresServerTrust(rule.options)) return authenticator;
    // As without pool_hba.conf, a stored password is used only after the client has proved it.
    const deferred = new Authenticator(deps, channel, request, undefined);
    deferred.#reliesOnServerTrust = true;
    return deferred;
  }

  /** Whether the client matched a rule with `require_server_trust`. */
  get reliesOnServerTrust(): boolean {
    return this.#reliesOnServerTrust;
  }

  /** Whether neither a rule of pool_hba.conf nor a password has admitted the client so far. */
  get isAnonymous(): boolean {
    return this.#access.hbaMethod === undefined && this.#proof?.kind !== "verified";
  }

  /** Whether `authenticateLocally` has a password to check. */
  async hasStoredPassword(): Promise<boolean> {
    await this.#lookUp();
    if (this.#outage !== undefined) throw this.#outage;
    const { credential } = this.#access.login;
    return credential !== undefined && credential.kind !== "unusable";
  }

  /** Runs auth_query once, before prompting the client, if pool_passwd has no entry. */
  async #lookUp(): Promise<void> {
    if (this.#isLookedUp) return;
    this.#isLookedUp = true;
    const { serverPasswords } = this.#deps;
    if (serverPasswords === undefined || this.#access.login.credential !== undefined) return;
    const stored = await serverPasswords.find(this.#request);
    if (stored === undefined) return;
    const login = loginOf(this.#deps, this.#channel.conn, this.#request, stored);
    this.#access = { ...this.#access, login };
    this.#outage = stored.outage;
  }

  /** Authenticates by pool_hba.conf or pool_passwd when no server will verify the client. */
  async authenticateLocally(): Promise<void> {
    // Without a rule, only the server has trusted the client.
    if (this.isAnonymous && this.#proof?.kind === "trusted") this.#proof = undefined;
    if (this.#proof === undefined) await this.#lookUp();
    if (this.#outage !== undefined && this.#proof === undefined) throw this.#outage;
    const { login } = this.#access;
    const prompt = login.credential?.kind === "md5" ? authenticateMd5 : authenticateScram;
    this.#proof = finishLogin([], this.#proof ?? (await this.#runAuth(prompt(login))), login);
  }

  /** Authenticates the client as itself. Server logins then use the forced user's password. */
  async useForcedLogin(pool: PoolSettings): Promise<void> {
    await this.authenticateLocally();
    this.#recordVerifier();
    this.#forcedPool = pool;
  }

  /** Authenticates the client. Server logins then use the password file or command. */
  async usePasswordSource(pool: PoolSettings): Promise<void> {
    await this.#requireIdentity();
    const { credential } = this.#access.login;
    const fallback = hasForcedLogin(pool)
      ? configuredSecret(pool, this.#deps)
      : this.#proof && secretOf(credential ?? { kind: "unusable" }, this.#proof, "scram-sha-256");
    this.#externalSecret = { kind: "external", fallback };
  }

  /** Whether a reload has enabled or disabled the password source since `secret` was used. */
  hasOtherPasswordSource(secret: BackendSecret | undefined): boolean {
    const isExternal = this.#externalSecret !== undefined;
    return secret !== undefined && (secret.kind === "external") !== isExternal;
  }

  /** A `trust` rule is not sufficient: it may rely on the server to check the password. */
  async #requireIdentity(): Promise<void> {
    if (this.#access.hbaMethod === "trust" && this.#proof?.kind === "trusted")
      this.#proof = undefined;
    await this.authenticateLocally();
    this.#recordVerifier();
  }

  /**
   * Call when logging in to a single server, so that it can authenticate a client whose password
   * pgpool does not know.
   */
  enablePassThrough(): void {
    this.#access = { ...this.#access, client: this.#passThroughClient() };
  }

  #passThroughClient(): PassThroughClient {
    const channel = this.#channel;
    return {
      endPoint: channel.conn.tls?.endPoint,
      prompt: async (request) => {
        channel.conn.send(request);
        return await channel.frame();
      },
      send: (message) => void channel.conn.send(message),
    };
  }

  /** Whether pgpool itself has checked the client's credentials. */
  get isVerified(): boolean {
    return this.#proof?.kind === "verified";
  }

  /** Whether an exchange with the client is in progress, so the login must not be interrupted. */
  get isPrompting(): boolean {
    return this.#pendingPrompts > 0;
  }
  #pendingPrompts = 0;

  /** The secret for a server's authentication request. */
  secretFor(authMethod: RequestedAuth): Promise<BackendSecret> {
    let secret = this.#secrets.get(authMethod);
    if (secret === undefined) {
      secret = this.#queue.then(() => this.#secretFor(authMethod));
      this.#queue = secret.catch((error: unknown) => {
        this.#failure ??= { error };
      });
      this.#secrets.set(authMethod, secret);
    }
    return secret;
  }

  async #secretFor(authMethod: RequestedAuth): Promise<BackendSecret> {
    if (this.#externalSecret !== undefined) return this.#externalSecret;
    if (this.#forcedPool !== undefined) return forcedSecret(this.#forcedPool, this.#deps);
    this.#pendingPrompts++;
    try {
      await this.#lookUp();
      const found = await this.#runAuth(secretForMethod(authMethod, this.#access, this.#proof));
      this.#proof = found.proof;
      return found.secret;
    } finally {
      this.#pendingPrompts--;
    }
  }

  /**
   * The secret used in a successful login, to be stored with the connections. Undefined after
   * pass-through authentication, so other clients cannot reuse them.
   */
  async usedSecret(authMethod: RequestedAuth | "trust"): Promise<BackendSecret | undefined> {
    const secret = authMethod === "trust" ? undefined : await this.#secrets.get(authMethod);
    return secret?.kind === "client" ? undefined : secret;
  }

  /**
   * Completes the login once the required nodes have accepted it. Throws if the client is
   * unverified or failed on any node, even if another node uses `trust`.
   */
  finish(authMethods: readonly (RequestedAuth | "trust")[]): void {
    if (this.#failure !== undefined) throw this.#failure.error;
    this.#proof = finishLogin(authMethods, this.#proof, this.#access.login);
    this.#recordVerifier();
  }

  /**
   * The error to send after a server rejects the login. An unverified client sees only a
   * wrong-password error, so it cannot tell whether the role exists.
   */
  clientErrorFor(error: unknown): unknown {
    const lacksPassword = error === this.#failure?.error && error instanceof AuthenticationFailed;
    if (lacksPassword && this.#outage !== undefined) return this.#outage;
    const isChecked = this.#proof?.kind !== "claimed" || this.#secrets.size > 0;
    if (isChecked || !(error instanceof BackendRefused)) return error;
    return error.code?.startsWith("28") === true ? uncheckedPassword(error) : error;
  }

  /**
   * Authenticates the client for pooled connections, requiring the same proof that opened them.
   * Returns false if it has another password that only the server can verify, such as a token.
   */
  async reuse(pooled: {
    readonly authMethod: RequestedAuth | "trust";
    readonly secret: BackendSecret | undefined;
  }): Promise<boolean> {
    if (this.#forcedPool !== undefined || this.#externalSecret !== undefined) return true;
    const { authMethod, secret } = pooled;
    // A reload has changed the password source, and pgpool may not have verified this client.
    if (secret?.kind === "external") return false;
    if (authMethod === "password" && secret?.kind === "clear" && this.#suppliesPassword) {
      const own = await this.secretFor(authMethod);
      if (own.kind !== "clear" || !equalSecrets(own.password, secret.password)) return false;
      this.finish([authMethod]);
      return true;
    }
    this.#proof = await this.#runAuth(reauthenticate(pooled, this.#access, this.#proof));
    this.#recordVerifier();
    return true;
  }

  /** Whether the client's cleartext password goes to the server unverified. */
  get #suppliesPassword(): boolean {
    const { login, allowClearText } = this.#access;
    if (login.credential !== undefined || this.#proof?.kind === "verified") return false;
    return this.#proof?.kind !== "trusted" || allowClearText;
  }

  /**
   * Call only after a successful login; otherwise the iteration count would allow user enumeration.
   */
  #recordVerifier(): void {
    if (this.#proof?.kind !== "verified") return;
    const { credential } = this.#access.login;
    if (credential?.kind !== "scram") return;
    this.#deps.lastVerifier.iterations = credential.verifier.iterations;
  }

  #runAuth<Result>(exchange: AuthExchange<Result>): Promise<Result> {
    const { conn } = this.#channel;
    return runExchange(exchange, {
      send: (bytes) => void conn.send(bytes),
      receive: () => this.#channel.frame(),
      derive: (work) => this.#deps.scramKeys.keysOf(work),
      secretFor: () =>
        Promise.reject(new Error("unexpected secret request during client authentication")),
    });
  }
}

async function ruleFor(
  hba: HbaRules | "broken",
  deps: LoginDeps,
  channel: Channel,
  request: ClientStartup,
): Promise<{ readonly rule: HbaRule; readonly rules: HbaRules }> {
  if (hba === "broken") {
    throw new AuthenticationFailed("client authentication failed", {
      detail: "missing or erroneous pool_hba.conf file",
      hint: "see pgpool log for details",
    });
  }
  const client = hbaClientOf(deps, request, channel.conn);
  const cached = cachedRule(deps, client);
  if (cached !== undefined && cached.method !== "reject") return { rule: cached, rules: hba };
  const matching = matchHba(hba, client);
  let step = matching.next();
  while (!step.done) {
    const lookup = step.value;
    const pending = lookup.kind === "roles" ? rolesOf(deps, request) : deps.resolve(lookup);
    step = matching.next(await pending);
  }
  const decision = step.value;
  if (decision.kind !== "rule" || decision.rule.method === "reject") {
    throw hbaRefusal(client, decision, hba.requiresTls);
  }
  return { rule: decision.rule, rules: hba };
}

/** All roles of which the client's user is a member. */
const rolesOf = async (deps: LoginDeps, request: ClientStartup): Promise<HbaLookupResult> =>
  (await deps.serverPasswords?.rolesOf(request)) ?? { problem: "auth_user is not set" };

const isPasswordMethod = (method: HbaMethod): boolean =>
  method === "scram-sha-256" || method === "md5" || method === "password";

/** Values are computed lazily, since most `trust` logins need none. */
function loginOf(
  deps: LoginDeps,
  { tls }: Conn,
  request: ClientStartup,
  stored?: AuthQueryResult,
): ClientLogin {
  const { user } = request;
  const credential = once(() => (stored ? stored.credential : deps.credentialOf(user)));
  const md5Salt = once(() => crypto.getRandomValues(new Uint8Array(4)));
  const scramNonce = once(() => crypto.getRandomValues(new Uint8Array(18)).toBase64());
  return {
    user,
    processSecret: deps.processSecret,
    mockIterations: deps.lastVerifier.iterations,
    unknownUsers: "mock",
    fromAuthQuery: stored !== undefined,
    isPasswordless: stored?.isPasswordless,
    endPoint: tls?.endPoint,
    get credential() {
      return credential();
    },
    get passwordProblem() {
      return stored?.problem ?? deps.passwordProblem?.();
    },
    get md5Salt() {
      return md5Salt();
    },
    get scramNonce() {
      return scramNonce();
    },
  };
}

function once<T>(create: () => T): () => T {
  let memo: { readonly value: T } | undefined;
  return () => {
    memo ??= { value: create() };
    return memo.value;
  };
}
