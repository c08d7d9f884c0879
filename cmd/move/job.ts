/** What all steps of one `pgpool move` command share. */

import { tablesToBeEmpty } from "../../core/move/checks.ts";
import type { DatabasePair, MoveFacts } from "../../core/move/facts.ts";
import { MoveFailed } from "./errors.ts";
import { readCluster, readDatabase, readMajor, readPopulated } from "./inventory.ts";
import { type Endpoint, Session } from "./session.ts";

const MIN_MAJOR = 12;

export type JobOptions = {
  readonly source: Endpoint;
  readonly target: Endpoint;
  readonly excluded: readonly string[];
  readonly ignoredDefinitions: readonly string[];
  readonly timeoutSeconds: number;
  readonly print: (line: string) => void;
  readonly warn: (line: string) => void;
};

/** The sessions of one database. */
export type Link = { readonly source: Session; readonly target: Session };

export class Job {
  readonly options: JobOptions;
  readonly #controller = new AbortController();
  readonly #sessions = new Map<string, Session>();
  #isInterruptible = true;

  constructor(options: JobOptions) {
    this.options = options;
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Fails the running query and all later ones, except during `uninterruptibly`. */
  interrupt(reason: MoveFailed): void {
    if (this.#isInterruptible) this.#controller.abort(reason);
  }

  /** Interrupts the job after the timeout, or after a `share` of it. */
  async within(step: () => string, work: () => Promise<void>, share = 1): Promise<void> {
    const expire = () => this.interrupt(new MoveFailed(`timed out while ${step()}`));
    const timer = setTimeout(expire, this.options.timeoutSeconds * share * 1000);
    await work().finally(() => clearTimeout(timer));
  }

  async uninterruptibly<T>(work: () => Promise<T>): Promise<T> {
    this.signal.throwIfAborted();
    this.#isInterruptible = false;
    return await work().finally(() => {
      this.#isInterruptible = true;
    });
  }

  /** Without `database`, that of the URL. */
  async session(
    endpoint: Endpoint,
    database = endpoint.conninfo.get("dbname") ?? "",
  ): Promise<Session> {
    const key = `${endpoint.side} ${database}`;
    const session =
      this.#sessions.get(key) ??
      (await Session.open(endpoint, database, this.signal, this.options.print));
    this.#sessions.set(key, session);
    return session;
  }

  async databasesOf(endpoint: Endpoint): Promise<string[]> {
    const session = await this.session(endpoint);
    if (!(await session.test("current_setting('is_superuser')::bool")))
      throw new MoveFailed(`the user of the ${endpoint.side} is not a superuser`);
    if (!(await session.test(`current_setting('server_version_num')::int >= ${MIN_MAJOR}0000`)))
      throw new MoveFailed(`the ${endpoint.side} is older than PostgreSQL ${MIN_MAJOR}`);
    const names = await session.column(
      "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1",
    );
    return names.filter((name) => !this.options.excluded.includes(name));
  }

  /** The sessions of a database that exists on both clusters, locked against other moves. */
  async link(database: string): Promise<Link> {
    const source = await this.session(this.options.source, database);
    const target = await this.session(this.options.target, database);
    for (const session of [source, target]) await session.lock();
    return { source, target };
  }

  async readFacts(): Promise<MoveFacts> {
    const { source, target, ignoredDefinitions } = this.options;
    const [names, existing] = [await this.databasesOf(source), await this.databasesOf(target)];
    if (names.length === 0) throw new MoveFailed("all databases are excluded");
    const [from, to] = [await this.session(source), await this.session(target)];
    const majors = [await readMajor(from), await readMajor(to)];
    const databases: DatabasePair[] = [];
    for (const name of names)
      databases.push(await this.#readPair(name, existing.includes(name), majors));
    const targetOnly = [];
    if (!databases.some((pair) => pair.target?.isFenced))
      for (const name of existing.filter((each) => !names.includes(each))) {
        using session = await Session.open(target, name, this.signal, this.options.print);
        targetOnly.push({ name, target: await readDatabase(session, majors) });
      }
    return {
      source: await readCluster(from, majors),
      target: await readCluster(to, majors),
      databases,
      targetOnly,
      ignoredDefinitions,
    };
  }

  async #readPair(name: string, exists: boolean, majors: readonly number[]): Promise<DatabasePair> {
    const from = await this.session(this.options.source, name);
    if (!exists)
      return { name, source: await readDatabase(from, majors), target: undefined, populated: [] };
    const to = await this.session(this.options.target, name);
    const [source, target] = await Promise.all([
      readDatabase(from, majors),
      readDatabase(to, majors),
    ]);
    const populated = await readPopulated(to, tablesToBeEmpty(target));
    return { name, source, target, populated };
  }

  /** Takes the locks before the facts are read, so that another move cannot invalidate them. */
  async lockSource(): Promise<void> {
    const { source } = this.options;
    for (const name of await this.databasesOf(source))
      await (await this.session(source, name)).lock();
  }

  /** Prints the problems. @throws MoveFailed if there are any */
  requireNone(problems: readonly string[]): void {
    if (problems.length === 0) return;
    for (const problem of problems) this.options.warn(problem);
    const count = problems.length === 1 ? "1 problem" : `${problems.length} problems`;
    throw new MoveFailed(`found ${count}`);
  }

  close(): void {
    for (const session of this.#sessions.values()) session.close();
  }
}
