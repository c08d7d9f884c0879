/**
 * Decides on a client that neither pgpool nor the server has authenticated. The server has seen only
 * pgpool's address, certificate and operating system user, so it must be shown to trust the client too.
 */
import { formatIp, parseIp } from "../../core/auth/ip.ts";
import { AuthenticationFailed } from "../../core/base/errors.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { Conn } from "../transport/conn.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { type ProbeTarget, TrustProbe, type WithConnection } from "./trust_probe.ts";

/** How long a refusal, or any result without a fingerprint, remains valid. */
const RECHECK_MS = 1000;
const CACHE_SIZE_MAX = 10_000;

export type TrustRequest = {
  readonly target: ProbeTarget;
  readonly client: Pick<Conn, "peer" | "peerUid" | "local">;
  /** Changes when the server reloads pg_hba.conf or the role changes. See `LoginInfo`. */
  readonly fingerprint: string | undefined;
  readonly withConnection: WithConnection;
};

type Entry = {
  readonly probe: TrustProbe;
  readonly fingerprint: string | undefined;
  readonly createdAt: number;
};

export class ServerTrust {
  readonly #clock: Clock;
  readonly #entries = new GenerationalCache<Entry>({ countMax: CACHE_SIZE_MAX });

  /** `clock` must be monotonic. */
  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Undefined if the server would admit the client directly without a credential. */
  async whyNotTrusted(request: TrustRequest): Promise<string | undefined> {
    const { client, target, fingerprint } = request;
    // Such a client has pgpool's identity, and can read its key.
    if (client.peer.kind === "unix" && client.peerUid !== undefined)
      if (client.peerUid === process.geteuid?.()) return undefined;
    const key = keyOf(target);
    const cached = this.#entries.get(key);
    if (cached !== undefined && cached.fingerprint === fingerprint) {
      if (this.#clock() - cached.createdAt < RECHECK_MS)
        return await this.#decide(key, cached, request);
      if (fingerprint && (await this.#decide(key, cached, request)) === undefined) return undefined;
    }
    const entry = { probe: new TrustProbe(target), fingerprint, createdAt: this.#clock() };
    this.#entries.set(key, entry);
    return await this.#decide(key, entry, request);
  }

  /** A reload can change pgpool's identity. */
  clear(): void {
    this.#entries.clear();
  }

  async #decide(key: string, { probe }: Entry, request: TrustRequest): Promise<string | undefined> {
    try {
      return await findProblem(probe, request);
    } catch (error) {
      this.#entries.delete(key);
      throw error;
    }
  }
}

const keyOf = ({ address, startup }: ProbeTarget): string =>
  `${address.hostname}\0${address.port}\0${startup.user}\0${startup.database}\0${startup.replication}\0${startup.physicalReplication}`;

async function findProblem(
  probe: TrustProbe,
  { client, withConnection }: TrustRequest,
): Promise<string | undefined> {
  const { peer } = client;
  if (peer.kind === "unix") return await probe.identityProblem(withConnection);
  const address = normalize(peer.host);
  let problem: string | undefined;
  if (await isOwnAddress(address, client, probe, withConnection)) {
    problem = await probe.identityProblem(withConnection);
    if (problem === undefined) return undefined;
  }
  const hba = await probe.hba(withConnection);
  if (hba === undefined)
    return problem ?? `pgpool may not read pg_hba_file_rules to check host "${address}"`;
  // Connecting directly, the client could choose whether to use TLS.
  for (const tls of hba.acceptsTls ? [false, true] : [false]) {
    const method = await probe.methodFor(hba, { peer: { kind: "tcp", address }, tls });
    if (method === "trust" && hba.acceptsTcp) return undefined;
  }
  return problem ?? `the server's pg_hba.conf does not trust host "${address}"`;
}

/** Whether the client could connect to the server from the same address as pgpool. */
async function isOwnAddress(
  address: string,
  client: TrustRequest["client"],
  probe: TrustProbe,
  withConnection: WithConnection,
): Promise<boolean> {
  if (address === "127.0.0.1" || address === "::1") return true;
  // A process on this host connects from the address that it connects to, such as the virtual IP.
  const { local } = client;
  if (local?.kind === "tcp" && normalize(local.host) === address) return true;
  const { peer } = await probe.origin(withConnection);
  return peer.kind === "tcp" && normalize(peer.address) === address;
}

/** Converts IPv4-mapped addresses. */
function normalize(host: string): string {
  const address = host.includes(":") ? parseIp(host) : undefined;
  return address === undefined ? host : formatIp(address);
}

export const notTrusted = (user: string, reason: string): AuthenticationFailed =>
  new AuthenticationFailed(
    `user "${user}" cannot log in through pgpool without a password: ${reason}`,
    {
      sqlstate: "28000",
      detail: "The server admits pgpool without a password, but may not admit this client.",
      hint: "Give the user a password in pool_passwd or in pgpool's URL, or set enable_pool_hba = on and add a rule for the client to pool_hba.conf. If the server trusts the client, grant sr_check_user SELECT on pg_hba_file_rules and EXECUTE on pg_hba_file_rules().",
    },
  );
