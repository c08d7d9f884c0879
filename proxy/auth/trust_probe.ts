/**
 * Finds out why a server admits pgpool without a password, for one user and database. The server
 * sends the same AuthenticationOk for `trust`, `cert`, `peer` and `ident`. Each result is cached.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import type { HbaClient } from "../../core/auth/hba_match.ts";
import type { HbaMethod } from "../../core/auth/hba_options.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { resolveTls } from "../server/address.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "../server/backend.ts";
import { openBackend } from "../server/backend_login.ts";
import { isDenied, noPassword } from "../server/login_refused.ts";
import { isPublicSocket, isSocket, osUserName } from "../server/own_identity.ts";
import type { PeerAddress } from "../transport/conn.ts";
import { findServerRule, queryValue, readServerHba, type ServerHba } from "./server_hba.ts";
import type { ClientStartup, LoginDeps } from "./startup.ts";

const LOGIN_TIMEOUT_MS = 10_000;
/** The first version with SYSTEM_USER, which is NULL after `trust`. */
const SYSTEM_USER_MAJOR = 16;
/** Must not exist. The name explains the error in the server's log. */
const PROBE_ROLE = "pgpool_trust_probe";
/** The server's functions that reject a login after authentication has succeeded. */
const AFTER_AUTHENTICATION = ["InitializeSessionUserId", "CheckMyDatabase"];

export type ProbeTarget = Pick<LoginDeps, "interfaces" | "resolve" | "runsIdentServer"> & {
  readonly deps: BackendDeps;
  readonly address: BackendAddress;
  readonly startup: Pick<
    ClientStartup,
    "user" | "database" | "replication" | "physicalReplication"
  >;
  /** pgpool's own logins, which may be allowed to read pg_hba.conf when the user is not. */
  readonly internalLogins: () => readonly BackendLogin[];
};

/** Runs `work` on a connection of the user that the server has admitted. */
export type WithConnection = <T>(work: (backend: Backend) => Promise<T>) => Promise<T>;

/** pgpool's connection as the server sees it. */
type Origin = Pick<HbaClient, "peer" | "tls">;

export class TrustProbe {
  readonly #target: ProbeTarget;
  #identity: Promise<string | undefined> | undefined;
  #hba: Promise<ServerHba | undefined> | undefined;
  #origin: Promise<Origin> | undefined;

  constructor(target: ProbeTarget) {
    this.#target = target;
  }

  /** Why the server may refuse other processes on pgpool's host. Undefined if it trusts them. */
  identityProblem(withConnection: WithConnection): Promise<string | undefined> {
    this.#identity ??= this.#findIdentityProblem(withConnection);
    return this.#identity;
  }

  /** Undefined if no role may read the file. */
  hba(withConnection: WithConnection): Promise<ServerHba | undefined> {
    this.#hba ??= this.#readHba(withConnection);
    return this.#hba;
  }

  origin(withConnection: WithConnection): Promise<Origin> {
    this.#origin ??= withConnection(async (backend) => originOf(backend));
    return this.#origin;
  }

  /** The method of the server's rule for a direct connection. */
  async methodFor(hba: ServerHba, origin: Origin): Promise<HbaMethod | undefined> {
    const { startup, resolve } = this.#target;
    const { user, database, physicalReplication } = startup;
    const client = { ...origin, user, database, physicalReplication };
    return (await findServerRule(hba, client, resolve))?.method;
  }

  async #findIdentityProblem(withConnection: WithConnection): Promise<string | undefined> {
    const { deps, address, startup } = this.#target;
    const hosts = address.hostList?.candidates ?? [address.hostname];
    const hasCertificate = resolveTls(deps, address)?.cert !== undefined && !hosts.every(isSocket);
    if (hasCertificate && !(await this.#isTrustedWithoutCertificate(startup.user)))
      return "the server requires pgpool's client certificate";
    if (!hosts.some(isSocket) && !(await this.#target.runsIdentServer?.())) return undefined;
    return await withConnection((backend) => this.#findOsUserProblem(backend));
  }

  async #findOsUserProblem(backend: Backend): Promise<string | undefined> {
    const { target } = backend;
    if (target.kind === "unix" && !(await isPublicSocket(target.path)))
      return "the server's socket is not accessible to all operating system users";
    const method = target.kind === "unix" ? "peer" : "ident";
    const isTrust = await this.#reportsTrust(backend);
    if (isTrust !== undefined)
      return isTrust ? undefined : `the server uses ${method} authentication`;
    // A rule for this role alone can precede the one that the probe finds.
    const mayBeIdentity =
      this.#target.startup.user === (await osUserName()) ||
      !(await this.#isTrustedWithoutCertificate(PROBE_ROLE));
    return mayBeIdentity ? `the server may use ${method} authentication` : undefined;
  }

  /** Undefined if the server does not tell. */
  async #reportsTrust(backend: Backend): Promise<boolean | undefined> {
    if (backend.major >= SYSTEM_USER_MAJOR && !this.#target.startup.physicalReplication)
      return (await queryValue(backend, "SELECT SYSTEM_USER IS NULL")) === "t";
    const hba = await this.hba((work) => work(backend));
    if (hba === undefined) return undefined;
    const method = await this.methodFor(hba, originOf(backend));
    // Any other method means that the file differs from the rules in effect.
    return method === "trust" || (method === "peer" || method === "ident" ? false : undefined);
  }

  async #readHba(withConnection: WithConnection): Promise<ServerHba | undefined> {
    const { deps, address, startup, interfaces, internalLogins } = this.#target;
    const read = (backend: Backend) => readServerHba(backend, startup.user, interfaces);
    // A physical replication connection accepts no SQL.
    let hba = startup.physicalReplication ? undefined : await withConnection(read);
    for (const login of internalLogins()) {
      if (hba !== undefined) break;
      try {
        const backend = await openBackend(deps, address, login, loginTimeout());
        hba = await read(backend).finally(() => backend.close());
      } catch (error) {
        if (!isDenied(error)) throw error;
      }
    }
    return hba;
  }

  async #isTrustedWithoutCertificate(user: string): Promise<boolean> {
    const { deps, address, startup } = this.#target;
    const parameters = new Map([
      ["user", user],
      ["database", startup.database],
    ]);
    if (startup.replication)
      parameters.set("replication", startup.physicalReplication ? "true" : "database");
    const login = {
      startup: encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters }),
      user,
      secretFor: () => Promise.reject(noPassword()),
    };
    try {
      (
        await openBackend(withoutCertificate(deps, address), address, login, loginTimeout())
      ).close();
      return user !== PROBE_ROLE;
    } catch (error) {
      if (error instanceof BackendRefused && AFTER_AUTHENTICATION.includes(error.routine ?? ""))
        return true;
      if (!isDenied(error)) throw error;
      return false;
    }
  }
}

const loginTimeout = (): AbortSignal => AbortSignal.timeout(LOGIN_TIMEOUT_MS);

const originOf = ({ conn }: Backend): Origin => ({
  peer: hbaPeerOf(conn.local ?? { kind: "unix" }),
  tls: conn.tls !== undefined,
});

const hbaPeerOf = (peer: PeerAddress): HbaClient["peer"] =>
  peer.kind === "unix" ? peer : { kind: "tcp", address: peer.host };

function withoutCertificate(deps: BackendDeps, address: BackendAddress): BackendDeps {
  const own = resolveTls(deps, address);
  if (own?.cert === undefined) return deps;
  const tls = { ...own, cert: undefined, key: undefined };
  return { ...deps, tls, tlsProfiles: new Map([[address.tlsProfile, tls]]) };
}
