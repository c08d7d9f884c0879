/**
 * Handles a client from its first byte until connections to the servers are needed: encryption, the startup
 * packet and authentication.
 */

import {
  type ClientAccess,
  concludeLogin,
  reauthenticate,
  secretForDemand,
  uncheckedPassword,
} from "../../core/auth/access.ts";
import { BackendRefused } from "../../core/auth/client.ts";
import {
  type AuthDialogue,
  type BackendDemand,
  type BackendSecret,
  type ClientVoice,
  runDialogue,
} from "../../core/auth/dialogue.ts";
import type { HbaRule } from "../../core/auth/hba.ts";
import type { HbaRules } from "../../core/auth/hba_index.ts";
import {
  type HbaAnswer,
  type HostQuestion,
  hbaRefusal,
  type LocalInterface,
  matchHba,
} from "../../core/auth/hba_match.ts";
import type { HbaMethod } from "../../core/auth/hba_options.ts";
import type { ScramKeyCache } from "../../core/auth/key_cache.ts";
import type { Credential } from "../../core/auth/password.ts";
import {
  authenticateMd5,
  authenticateScram,
  type ClientLogin,
  type ClientProof,
} from "../../core/auth/server.ts";
import { AuthenticationFailed, ProtocolViolation } from "../../core/base/errors.ts";
import { areEqual } from "../../core/wire/compare.ts";
import type { StartupPacket } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Channel } from "../transport/channel.ts";
import type { Conn, ServerTls } from "../transport/conn.ts";
import type { ServerPasswords, StoredAtServer } from "./auth_query.ts";
import { type LoginChecks, meetRule } from "./rule.ts";
import { hbaClientOf, settledRule } from "./settled_rule.ts";

/** The facts that a log-in needs. */
export type LoginWorld = {
  /** Undefined when `ssl` is off or its files cannot be used. */
  readonly tls: ServerTls | undefined;
  /**
   * Undefined when enable_pool_hba is off. "broken": the file cannot be used, so every client is refused.
   */
  readonly hba: HbaRules | "broken" | undefined;
  readonly allowClearText: boolean;
  readonly interfaces: readonly LocalInterface[];
  resolve(question: HostQuestion): Promise<readonly string[]>;
  /** The user's entry of pool_passwd. */
  credentialOf(user: string): Credential | undefined;
  /** The reason for a missing entry, other than that the file lacks it. */
  passwordProblem?(): string | undefined;
  /** Passwords that a server has and pool_passwd lacks. */
  readonly serverPasswords?: ServerPasswords | undefined;
  /** Other programs that check clients, for some rules of pool_hba.conf. */
  readonly loginChecks?: LoginChecks | undefined;
  readonly scramKeys: ScramKeyCache;
  /** 32 random bytes of this process. */
  readonly processSecret: Uint8Array;
  /**
   * The iterations of the last SCRAM verifier with which a client has logged in. Unknown users get the same
   * number, so that they cannot be told from others.
   */
  readonly lastVerifier: { iterations?: number };
};

export type StartupRequest = {
  readonly user: string;
  readonly database: string;
  /** Empty when the client has sent none. */
  readonly applicationName: string;
  readonly major: number;
  readonly minor: number;
  readonly parameters: ReadonlyMap<string, string>;
  /** The packet for the servers, with parameters in the order of their names. */
  readonly packet: Uint8Array;
  /** The packet as text. Connections are shared only between equal packets. */
  readonly key: string;
  /** A replication connection, which is neither pooled nor parsed. */
  readonly replication: boolean;
  /** False for logical replication (`replication=database`), which can also run SQL. */
  readonly physicalReplication: boolean;
};

export type FirstRequest =
  | { readonly kind: "session"; readonly request: StartupRequest }
  | { readonly kind: "cancel"; readonly processId: number; readonly secretKey: Uint8Array }
  /** An unknown protocol. The connection is closed without an answer, as by Pgpool-II. */
  | { readonly kind: "foreign" };

const sslAccepted = Uint8Array.of(0x53);
/** The answer to a request for encryption that is not granted. */
export const refusal = Uint8Array.of(0x4e);
const sslRequest = encodeFrontend({ kind: "SSLRequest" });

/** Whether these bytes are an SSLRequest and nothing more. */
export const isSslRequest = (packet: Uint8Array): boolean => areEqual(sslRequest, packet);

/** `wasRefusedTls`: the client has asked for encryption already, in vain. */
export async function firstRequest(
  channel: Channel,
  tls: ServerTls | undefined,
  wasRefusedTls: boolean,
): Promise<FirstRequest> {
  let askedForTls = wasRefusedTls;
  let askedForGss = false;
  for (;;) {
    const packet = await channel.startupPacket();
    switch (packet.kind) {
      case "SSLRequest":
        if (askedForTls) throw new ProtocolViolation("unexpected SSLRequest");
        askedForTls = true;
        await grantTls(channel, tls);
        break;
      case "GSSENCRequest":
        if (askedForGss) throw new ProtocolViolation("unexpected GSSENCRequest");
        askedForGss = true;
        channel.conn.send(refusal);
        break;
      case "DirectTls":
        if (tls === undefined) return { kind: "foreign" };
        askedForTls = true;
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

async function grantTls(channel: Channel, tls: ServerTls | undefined): Promise<void> {
  if (tls === undefined || channel.conn.tls !== undefined) {
    channel.conn.send(refusal);
    return;
  }
  // Bytes before the encryption may come from an attacker (CVE-2021-23214).
  if (channel.hasUnread) throw new ProtocolViolation("received unencrypted data after SSL request");
  channel.conn.send(sslAccepted);
  await channel.secure(channel.conn.startServerTls(tls));
}

type StartupMessage = Extract<StartupPacket, { kind: "StartupMessage" }>;

/** An application sends the same packet for each of its connections, so the results are remembered. */
const recentRequests = new Map<string, StartupRequest>();
const RECENT_REQUESTS_MAX = 256;
/** Longer packets are not looked up before they have been read. */
const RECENT_SIZE_MAX = 1024;

/** The last result of `knownRequest`, as the next client mostly sends the same packet. */
let latest: { readonly packet: Uint8Array; readonly request: StartupRequest } | undefined;

/** The request of a client that has sent exactly these bytes, if an earlier client has sent them too. */
export function knownRequest(packet: Uint8Array): StartupRequest | undefined {
  if (latest !== undefined && areEqual(latest.packet, packet)) return latest.request;
  const request = packet.length > RECENT_SIZE_MAX ? undefined : recentRequests.get(keyOf(packet));
  if (request !== undefined) latest = { packet: packet.slice(), request };
  return request;
}

const keyOf = ({ buffer, byteOffset, length }: Uint8Array): string =>
  Buffer.from(buffer, byteOffset, length).toString("latin1");

function requestOf(packet: StartupMessage): StartupRequest {
  const said = keyOf(packet.raw);
  const known = recentRequests.get(said);
  if (known !== undefined) return known;
  const request = newRequest(packet);
  if (recentRequests.size >= RECENT_REQUESTS_MAX) recentRequests.clear();
  recentRequests.set(said, request);
  return request;
}

function newRequest({ parameters, major, minor }: StartupMessage): StartupRequest {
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
 * A client's log-in, from its rule in pool_hba.conf until all servers have accepted it. Several servers may
 * ask for a password or another proof. The client is asked only once.
 */
export class LogIn {
  readonly #world: LoginWorld;
  readonly #channel: Channel;
  readonly #request: StartupRequest;
  #access: ClientAccess;
  #isLookedUp = false;
  #outage: StoredAtServer["outage"];
  #proof: ClientProof | undefined;
  /**
   * Answers the servers' requests one after the other, as each answer leaves a proof that the next one can
   * use.
   */
  #turn: Promise<unknown> = Promise.resolve();
  readonly #secrets = new Map<BackendDemand, Promise<BackendSecret>>();
  #failure: { readonly error: unknown } | undefined;

  private constructor(
    world: LoginWorld,
    channel: Channel,
    request: StartupRequest,
    hbaMethod: HbaMethod | undefined,
  ) {
    this.#world = world;
    this.#channel = channel;
    this.#request = request;
    const { allowClearText } = world;
    const login = loginOf(world, channel.conn, request);
    this.#access = { login, hbaMethod, allowClearText };
  }

  /** Authenticates the client by pool_hba.conf if that is in use. Otherwise the servers decide. */
  static async begin(world: LoginWorld, channel: Channel, request: StartupRequest): Promise<LogIn> {
    const { hba } = world;
    if (hba === undefined) return new LogIn(world, channel, request, undefined);
    const { rule, rules } = await ruleFor(hba, world, channel, request);
    const logIn = new LogIn(world, channel, request, rule.method);
    if (provesPassword(rule.method)) await logIn.#lookUp();
    // A password in clear text can still be checked by the servers.
    if (logIn.#outage !== undefined && rule.method !== "password") throw logIn.#outage;
    logIn.#proof = await meetRule({
      ...{ rule, rules, loginChecks: world.loginChecks },
      login: logIn.#access.login,
      conn: channel.conn,
      converse: (dialogue) => logIn.#converse(dialogue),
      rolesOf: () => rolesOf(world, request),
    });
    return logIn;
  }

  /** Asks a server for a password that pool_passwd lacks, once, before the client is asked. */
  async #lookUp(): Promise<void> {
    if (this.#isLookedUp) return;
    this.#isLookedUp = true;
    const { serverPasswords } = this.#world;
    if (serverPasswords === undefined || this.#access.login.credential !== undefined) return;
    const stored = await serverPasswords.find(this.#request);
    if (stored === undefined) return;
    const login = loginOf(this.#world, this.#channel.conn, this.#request, stored);
    this.#access = { ...this.#access, login };
    this.#outage = stored.outage;
  }

  /**
   * Authenticates the client when no server asks for a proof: by pool_hba.conf, or by the entry in
   * pool_passwd.
   */
  async proveAlone(): Promise<void> {
    await this.#lookUp();
    if (this.#outage !== undefined && this.#proof === undefined) throw this.#outage;
    const { login } = this.#access;
    const ask = login.credential?.kind === "md5" ? authenticateMd5 : authenticateScram;
    this.#proof = concludeLogin([], this.#proof ?? (await this.#converse(ask(login))), login);
  }

  /**
   * Must be called when there is only one server to log in to. That server may ask the client for a
   * password that pgpool does not know.
   */
  letServerAsk(): void {
    this.#access = { ...this.#access, client: this.#voice() };
  }

  #voice(): ClientVoice {
    const channel = this.#channel;
    return {
      endPoint: channel.conn.tls?.endPoint,
      ask: async (request) => {
        channel.conn.send(request);
        return await channel.frame();
      },
      tell: (message) => void channel.conn.send(message),
    };
  }

  /** Whether the client is being asked for a proof, so that the log-in must not stop. */
  get isAsking(): boolean {
    return this.#asking > 0;
  }
  #asking = 0;

  /** The secret for the request of a server. */
  secretFor(demand: BackendDemand): Promise<BackendSecret> {
    let secret = this.#secrets.get(demand);
    if (secret === undefined) {
      secret = this.#turn.then(() => this.#secretFor(demand));
      this.#turn = secret.catch((error: unknown) => {
        this.#failure ??= { error };
      });
      this.#secrets.set(demand, secret);
    }
    return secret;
  }

  async #secretFor(demand: BackendDemand): Promise<BackendSecret> {
    this.#asking++;
    try {
      await this.#lookUp();
      const found = await this.#converse(secretForDemand(demand, this.#access, this.#proof));
      this.#proof = found.proof;
      return found.secret;
    } finally {
      this.#asking--;
    }
  }

  /**
   * The secret for `demand` after a successful log-in, which is kept with the connections. Undefined when
   * only the client knows it: other clients cannot use such connections.
   */
  async secretGiven(demand: BackendDemand | "trust"): Promise<BackendSecret | undefined> {
    const secret = demand === "trust" ? undefined : await this.#secrets.get(demand);
    return secret?.kind === "client" ? undefined : secret;
  }

  /**
   * Ends the log-in when the required nodes have accepted the client. Throws when the client has not proved
   * anything, or has failed on a node: another node that trusts every client does not change that.
   */
  conclude(demands: readonly (BackendDemand | "trust")[]): void {
    if (this.#failure !== undefined) throw this.#failure.error;
    this.#proof = concludeLogin(demands, this.#proof, this.#access.login);
    this.#noteVerifier();
  }

  /**
   * The error for a client that a server has refused. Before its password was checked it learns no more
   * than for a wrong password, not even that the role does not exist.
   */
  toldOf(error: unknown): unknown {
    const lacksPassword = error === this.#failure?.error && error instanceof AuthenticationFailed;
    if (lacksPassword && this.#outage !== undefined) return this.#outage;
    const isChecked = this.#proof?.kind !== "claimed" || this.#secrets.size > 0;
    if (isChecked || !(error instanceof BackendRefused)) return error;
    return error.code?.startsWith("28") === true ? uncheckedPassword(error) : error;
  }

  /** The client takes over open connections. It must give the same proof as their first user. */
  async reuse(pooled: {
    readonly demand: BackendDemand | "trust";
    readonly secret: BackendSecret | undefined;
  }): Promise<void> {
    this.#proof = await this.#converse(reauthenticate(pooled, this.#access, this.#proof));
    this.#noteVerifier();
  }

  /**
   * Only called after a successful log-in. Otherwise anybody could compare two users and find out which of
   * them exists.
   */
  #noteVerifier(): void {
    if (this.#proof?.kind !== "verified") return;
    const { credential } = this.#access.login;
    if (credential?.kind !== "scram") return;
    this.#world.lastVerifier.iterations = credential.verifier.iterations;
  }

  #converse<Result>(dialogue: AuthDialogue<Result>): Promise<Result> {
    const { conn } = this.#channel;
    return runDialogue(dialogue, {
      send: (bytes) => void conn.send(bytes),
      receive: () => this.#channel.frame(),
      derive: (work) => this.#world.scramKeys.keysOf(work),
      secretFor: () => Promise.reject(new Error("a dialogue with a client asked for its secret")),
    });
  }
}

async function ruleFor(
  hba: HbaRules | "broken",
  world: LoginWorld,
  channel: Channel,
  request: StartupRequest,
): Promise<{ readonly rule: HbaRule; readonly rules: HbaRules }> {
  if (hba === "broken") {
    throw new AuthenticationFailed("client authentication failed", {
      detail: "missing or erroneous pool_hba.conf file",
      hint: "see pgpool log for details",
    });
  }
  const client = hbaClientOf(world, request, channel.conn);
  const settled = settledRule(world, client);
  if (settled !== undefined && settled.method !== "reject") return { rule: settled, rules: hba };
  const matching = matchHba(hba, client);
  let step = matching.next();
  while (!step.done) {
    const question = step.value;
    const asked = question.kind === "roles" ? rolesOf(world, request) : world.resolve(question);
    step = matching.next(await asked);
  }
  const decision = step.value;
  if (decision.kind !== "rule" || decision.rule.method === "reject") {
    throw hbaRefusal(client, decision);
  }
  return { rule: decision.rule, rules: hba };
}

/** All roles of which the client's user is a member. */
const rolesOf = async (world: LoginWorld, request: StartupRequest): Promise<HbaAnswer> =>
  (await world.serverPasswords?.rolesOf(request)) ?? { problem: "auth_user is not set" };

const provesPassword = (method: HbaMethod): boolean =>
  method === "scram-sha-256" || method === "md5" || method === "password";

/**
 * Values for the dialogue, which are created when it needs them. Most log-ins from a trusted network need
 * none.
 */
function loginOf(
  world: LoginWorld,
  { tls }: Conn,
  request: StartupRequest,
  stored?: StoredAtServer,
): ClientLogin {
  const { user } = request;
  const credential = once(() => (stored ? stored.credential : world.credentialOf(user)));
  const md5Salt = once(() => crypto.getRandomValues(new Uint8Array(4)));
  const scramNonce = once(() => crypto.getRandomValues(new Uint8Array(18)).toBase64());
  return {
    user,
    processSecret: world.processSecret,
    iterationsOfOthers: world.lastVerifier.iterations,
    unknownUsers: "mock",
    storedAtServer: stored !== undefined,
    endPoint: tls?.endPoint,
    get credential() {
      return credential();
    },
    get passwordProblem() {
      return stored?.problem ?? world.passwordProblem?.();
    },
    get md5Salt() {
      return md5Salt();
    },
    get scramNonce() {
      return scramNonce();
    },
  };
}

function once<T>(make: () => T): () => T {
  let made: { readonly value: T } | undefined;
  return () => {
    made ??= { value: make() };
    return made.value;
  };
}
