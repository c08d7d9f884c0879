/** Resets an ended session's server connections and returns them to the pool, or closes them. */
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { IDLE, type NodeLink } from "../../protocol/pending_response.ts";
import type { Backend } from "../../server/backend.ts";
import { resetQueriesOf } from "../../server/reset_queries.ts";
import type { Session } from "../../session/session.ts";
import type { AccessValidator } from "../access_validator.ts";
import type { BackendSet } from "../backend_set.ts";
import { type AbandonDeps, AbandonedStatements } from "./abandoned_statements.ts";
import { Reset } from "./reset.ts";

const RESET_TIMEOUT_MS = 10_000;

interface EndedClient {
  readonly session: Session;
  readonly set: BackendSet;
  /** Includes PGPOOL SET overrides. */
  readonly config: Config;
  readonly log: Log;
  readonly recorder: { reset(node: NodeId, statements: readonly string[]): void };
  /** Undefined in the slot pool. */
  readonly leases: { end(): void } | undefined;
  readonly monitors: {
    readonly timeouts: { readonly settings: { readonly queryTimeoutMs: number } } | undefined;
  };
  /** Called last, even if the release throws, so that the client's slot is freed. */
  onReleased(): void;
}

interface ReleaseDeps extends AbandonDeps {
  clock(): number;
  readonly process: AbandonDeps["process"] & { readonly coarseNow: number };
  readonly accessValidator: AccessValidator;
  readonly connections: { release(set: BackendSet): void; discard(set: BackendSet): void };
}

export class SessionRelease {
  readonly #client: EndedClient;
  readonly #deps: ReleaseDeps;
  readonly #deadline: number;
  #resets: readonly Reset[] = [];
  #abandoned: AbandonedStatements | undefined;

  constructor(client: EndedClient, deps: ReleaseDeps) {
    this.#client = client;
    this.#deps = deps;
    this.#deadline = deps.process.coarseNow + RESET_TIMEOUT_MS;
  }

  /**
   * Resets the connections and then releases them. Returns false if they cannot be reused; the
   * caller must then call `discard`.
   */
  tryReset(): boolean {
    const { set, session, config, log, recorder } = this.#client;
    const links = session.currentLinks();
    const used = backendsToReset(set, links);
    if (used === undefined || session.router.inferredState?.survivesReset) return false;
    if (config.log_statement) {
      const { statements } = resetQueriesOf(this.#deps.config, links.some(isInTransaction));
      for (const sql of statements) log.write("LOG", `statement: ${sql}`);
    }
    let pending = used.length;
    let isClean = true;
    const onDone = () => session.run(() => this.#afterReset(isClean));
    this.#resets = used.map((backend) => {
      const queries = resetQueriesOf(this.#deps.config, isInTransaction(links[backend.node]));
      recorder.reset(backend.node, queries.statements);
      return new Reset(backend, queries, (wasReset) => {
        isClean &&= wasReset;
        if (--pending === 0) onDone();
      });
    });
    for (const reset of this.#resets) reset.begin();
    if (used.length === 0) onDone();
    return true;
  }

  /** Like `discard`, but keeps the slot until the client's running statements end. */
  abandon(): void {
    const { set, session, leases, monitors } = this.#client;
    const running = session.currentLinks().flatMap((link) => {
      const backend = link?.isCancellable && !link.lost ? set.backends[link.id] : undefined;
      return backend?.closed === false ? backend : [];
    });
    // A shared pool counts them itself. Mid-message, the server would wait for the rest.
    if (running.length === 0 || leases !== undefined || session.stream.isMidMessage) {
      this.discard();
      return;
    }
    for (const backend of set.backends) if (backend && !running.includes(backend)) backend.close();
    const cancelAt = this.#deps.clock() + (monitors.timeouts?.settings.queryTimeoutMs || Infinity);
    // A client that sent Terminate may rely on its last statement. One that was killed cannot.
    const yieldsSlot = !session.hasSentTerminate;
    this.#abandoned = new AbandonedStatements(running, { cancelAt, yieldsSlot }, () =>
      this.discard(),
    );
  }

  /** Frees the slot without waiting for running statements. */
  closeAbandoned(): void {
    this.#abandoned?.closeAll();
  }

  discard(): void {
    this.#finish(false);
  }

  /** Called once a second. */
  tick(now: number): void {
    if (now >= this.#deadline) for (const reset of this.#resets) reset.abort();
    this.#abandoned?.tick(now, this.#deps, this.#client.log);
  }

  #afterReset(isClean: boolean): void {
    const { set, session } = this.#client;
    const { accessValidator } = this.#deps;
    // An in-flight cancel request could hit the next client's statement.
    if (!isClean || set.backends.some((backend) => backend?.mayBeCancelled)) this.discard();
    else if (accessValidator.needsRefresh(set)) {
      // Check the role now, so that the next login does not wait for it.
      session.guardAsync(accessValidator.check(set).then((isSame) => this.#finish(isSame)));
    } else this.#finish(true);
  }

  #finish(isReusable: boolean): void {
    const { set, session, leases } = this.#client;
    try {
      session.run(() => leases?.end());
      if (isReusable) this.#deps.connections.release(set);
      else this.#deps.connections.discard(set);
    } finally {
      this.#client.onReleased();
    }
  }
}

const isInTransaction = (link: NodeLink | undefined) => link !== undefined && link.status !== IDLE;

/** The connections that the session used. Undefined if the set is not reusable. */
function backendsToReset(
  { loginInfo, backends }: BackendSet,
  links: readonly (NodeLink | undefined)[],
): readonly Backend[] | undefined {
  if (loginInfo === undefined) return undefined;
  const used: Backend[] = [];
  for (const backend of backends) {
    if (backend === undefined) continue;
    const link = links[backend.node];
    if (link === undefined || backend.closed) return undefined;
    if (link.dirty) used.push(backend);
  }
  return used;
}
