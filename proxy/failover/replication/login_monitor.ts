/**
 * Tests the standbys' replication logins beside the reconciliation loop, and replaces a password in
 * primary_conninfo that no longer works.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { ReplicationFault } from "../../../core/failover/replication/fault.ts";
import {
  type Member,
  type ObservedCluster,
  serverOf,
} from "../../../core/failover/replication/observed_cluster.ts";
import {
  type LoginFailure,
  type LoginScope,
  loginFault,
} from "../../../core/failover/replication/standby_logins.ts";
import { fencedPrimaryOf } from "../../../core/failover/synchronous/synchronous_fencing.ts";
import type { Backend } from "../../server/backend.ts";
import { clearPasswordOf, type ProbeDeps, reasonOf, withBackend } from "../../server/connection.ts";
import { promotionLogin } from "../promotion/promotion_queries.ts";
import { probeReplication } from "../promotion/replication_probe.ts";
import { LOGIN_TEST_TIMEOUT_MS, type LoginTest, testLogins } from "./login_queries.ts";
import { queryConninfo, setConninfo } from "./standby_config.ts";

/** No query shows a change of a password file, a certificate or a firewall. */
const INTERVAL_MS = 300_000;
const RETRY_INTERVAL_MS = 30_000;

export class LoginMonitor {
  readonly #deps: ProbeDeps;
  readonly #signal: AbortSignal;
  #last: { readonly config: Config; readonly version: string } | undefined;
  #nextAt = 0;
  #isRunning = false;
  #failures: readonly LoginFailure[] = [];
  /** Those that failed twice in a row, because a server may just have been restarting. */
  #confirmed: readonly LoginFailure[] = [];

  constructor(deps: ProbeDeps, signal: AbortSignal) {
    this.#deps = deps;
    this.#signal = signal;
  }

  get faults(): readonly ReplicationFault[] {
    return this.#confirmed.map(loginFault);
  }

  /** Starts a test in the background if one is due, or something that affects logins has changed. */
  update(cluster: ObservedCluster, isCurrent: () => boolean): void {
    const { systemIdentifier } = serverOf(cluster, cluster.primary) ?? {};
    const members = cluster.members.filter(
      ({ node, server, isAttached, isManaged }) =>
        (isAttached || isManaged) &&
        server?.systemIdentifier === systemIdentifier &&
        (node === cluster.primary || server?.standby !== undefined),
    );
    const config = this.#deps.config();
    const version = JSON.stringify(members.map(({ node, server }) => [node, server?.loginVersion]));
    const isSame = this.#last?.config === config && this.#last.version === version;
    if (this.#isRunning || (isSame && performance.now() < this.#nextAt)) return;
    this.#last = { config, version };
    this.#isRunning = true;
    void this.#run(cluster.primary, members, isCurrent).finally(() => {
      this.#isRunning = false;
    });
  }

  async #run(primary: NodeId, members: readonly Member[], isCurrent: () => boolean): Promise<void> {
    const scope = { primary, nodes: members.map(({ node }) => node) };
    const before = this.#failures;
    const failures: LoginFailure[] = [];
    let isComplete = true;
    // One at a time, because each test uses one of the target's max_wal_senders.
    for (const member of members) {
      const { node, server } = member;
      if (server?.standby === undefined || server.loginVersion === undefined) continue;
      try {
        failures.push(...(await this.#check(member, scope, isCurrent)));
      } catch {
        // The loop reports a server that cannot be queried.
        isComplete = false;
        failures.push(...this.#confirmed.filter((each) => each.node === node));
      }
    }
    this.#failures = failures;
    this.#confirmed = failures.filter(({ node, target }) =>
      before.some((each) => each.node === node && each.target === target),
    );
    const intervalMs = isComplete && failures.length === 0 ? INTERVAL_MS : RETRY_INTERVAL_MS;
    this.#nextAt = this.#confirmed.length < failures.length ? 0 : performance.now() + intervalMs;
  }

  #check({ node, isManaged }: Member, scope: LoginScope, isCurrent: () => boolean) {
    const config = this.#deps.config();
    const limit = { timeoutMs: LOGIN_TEST_TIMEOUT_MS, signal: this.#signal };
    return withBackend(this.#deps, node, promotionLogin(config), limit, async (backend) => {
      let tests = await testLogins(backend, config, scope);
      if (isManaged && (await this.#replacePassword(backend, tests, isCurrent)))
        tests = await testLogins(backend, config, scope);
      return tests.flatMap(({ failure }) => failure ?? []);
    });
  }

  /** Only replaces a stored password, and only by one that the failing server and the upstream accept. */
  async #replacePassword(backend: Backend, tests: readonly LoginTest[], isCurrent: () => boolean) {
    const [upstream] = tests;
    const failed = tests.find(({ failure }) => failure !== undefined);
    const [user, stored] = [failed?.conninfo.get("user"), failed?.conninfo.get("password")];
    if (upstream === undefined || failed === undefined || !user || !stored) return false;
    const password = await this.#passwordOf(user, upstream.target);
    if (password === undefined || password === stored) return false;
    for (const { conninfo } of new Set([upstream, failed])) {
      const error = await probeReplication(backend, new Map(conninfo).set("password", password));
      if (error !== undefined) return false;
    }
    // A failover may have changed it during the tests.
    const current = await queryConninfo(backend);
    if (current?.get("password") !== stored || current.get("user") !== user) return false;
    if (fencedPrimaryOf(current) !== undefined || !isCurrent()) return false;
    const { log } = this.#deps;
    const subject = `the password of user "${user}" in primary_conninfo on node ${backend.node}`;
    try {
      await setConninfo(backend, new Map(current).set("password", password));
    } catch (error) {
      log.write("WARNING", `could not update ${subject}`, { detail: reasonOf(error) });
      return false;
    }
    log.write("LOG", `updated ${subject}`);
    return true;
  }

  #passwordOf(user: string, node: NodeId): Promise<string | undefined> {
    const config = this.#deps.config();
    const password =
      (user === config.recovery_user && config.recovery_password) ||
      (user === config.sr_check_user && config.sr_check_password) ||
      "";
    return clearPasswordOf(this.#deps, node, { ...promotionLogin(config), user, password });
  }
}
