/**
 * Sends the same requests to any of the applications in this folder.
 *
 * An application connects as the `PG…` variables say, and serves up to `CLIENTS` requests at once. It reads
 * lines `MEMBER REQUEST NUMBER`, and responds to each with `MEMBER RESULT` or
 * `MEMBER error SQLSTATE MESSAGE`. Each client is a member of its own tenant and sends one request at a time,
 * so the results do not depend on timing.
 */
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { scaledTimeout } from "../../cluster/harness/harness.ts";

export type Command = readonly [string, ...string[]];
export type Response = { readonly request: string; readonly result: string };

const CLIENTS = 6;
const REQUEST_TIMEOUT_MS = scaledTimeout(20_000);

const usualRequests = ["list", "create", "list", "update", "list"];
const rareRequests = ["anonymous", "report", "duplicate", "anonymous", "report", "forbidden"];
/** Every seventh request is a rare one. */
const RARE_INTERVAL = 7;

/** The SQLSTATEs of the requests that must fail. */
export const expectedErrors: Readonly<Record<string, string>> = {
  duplicate: "23505",
  forbidden: "42501",
};

const cycle = (names: readonly string[], i: number) => names[i % names.length] as string;

export class Application implements AsyncDisposable {
  readonly #child: ChildProcess;
  readonly #closed: Promise<unknown>;
  readonly #pending = new Map<number, (result: string) => void>();
  readonly #responses: Response[][] = Array.from({ length: CLIENTS + 1 }, () => []);
  #stderr = "";
  /** Above the numbers of the initial invoices. */
  #nextNumber = 100;

  constructor([program, ...args]: Command, env: Readonly<Record<string, string>>) {
    const child = spawn(program, args, {
      env: { PATH: process.env["PATH"], LANG: "C.UTF-8", CLIENTS: String(CLIENTS), ...env },
    });
    this.#child = child;
    this.#closed = once(child, "close");
    // `#send` reports an exit, with the application's own message.
    child.stdin.on("error", () => {});
    child.stderr.on("data", (chunk) => {
      this.#stderr += chunk;
    });
    createInterface(child.stdout).on("line", (line) => {
      const [, member, result = ""] = /^(\d+) (.*)/.exec(line) ?? [];
      this.#pending.get(Number(member))?.(result);
    });
  }

  /** Ordered by client, then by time. */
  get responses(): readonly Response[] {
    return this.#responses.flat();
  }

  /** The rare requests come only after pgpool has seen many usual ones. */
  async warmUp(): Promise<void> {
    await this.#runClients(20, (i) => cycle(usualRequests, i));
    await this.#runMixed(RARE_INTERVAL);
  }

  async run(): Promise<void> {
    await this.#runMixed(3 * RARE_INTERVAL);
    await this.#send(0, "migrate", 0);
    await this.#runMixed(2 * RARE_INTERVAL);
  }

  #runMixed(count: number): Promise<void> {
    return this.#runClients(count, (i, member) =>
      i % RARE_INTERVAL === 0
        ? cycle(rareRequests, i / RARE_INTERVAL + member)
        : cycle(usualRequests, i),
    );
  }

  async #runClients(count: number, choose: (i: number, member: number) => string): Promise<void> {
    const first = this.#nextNumber;
    this.#nextNumber += count;
    const clients = Array.from({ length: CLIENTS }, async (_, index) => {
      const member = index + 1;
      for (let i = 0; i < count; i++)
        await this.#send(member, choose(i + member, member), first + i);
    });
    await Promise.all(clients);
  }

  async #send(member: number, name: string, number: number): Promise<void> {
    const request = `${member} ${name} ${number}`;
    const { promise, resolve, reject } = Promise.withResolvers<string>();
    const fail = (why: string) => reject(new Error(`${why} during "${request}"\n${this.#stderr}`));
    const onClose = () => fail("the application exited");
    const timer = setTimeout(() => fail("timeout"), REQUEST_TIMEOUT_MS);
    this.#pending.set(member, resolve);
    this.#child.once("close", onClose);
    this.#child.stdin?.write(`${request}\n`);
    try {
      this.#responses[member]?.push({ request, result: await promise });
    } finally {
      clearTimeout(timer);
      this.#child.off("close", onClose);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#child.kill("SIGKILL");
    await this.#closed;
  }
}
