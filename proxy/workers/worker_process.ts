/** One worker in the main process, which starts it, calls its functions and sends it clients. */
import { type ChildProcess, spawn } from "node:child_process";
import { adoptDescriptor } from "../transport/bun.ts";
import type { AcceptedSocket, Conn } from "../transport/conn.ts";
import { closeDescriptor, socketPair } from "../transport/kernel/pair.ts";
import { Calls, Pieces, packed } from "./calls.ts";
import type { AllReports, MainDuties, Question, WorkerDuties, WorkerLoad } from "./duties.ts";
import { passClient, receiveClient } from "./passed_clients.ts";

/** The program to run, which calls cmd/server/worker.ts. */
export type WorkerProgram = { readonly file: string; readonly args: readonly string[] };

type WorkerEvents = {
  readonly duties: MainDuties;
  /** The worker has ended before it received these clients. */
  readonly onReturned: (clients: readonly AcceptedSocket[]) => void;
  /** Answers a request for which the worker is blocked. */
  readonly answer: (question: Question) => Promise<AllReports>;
};

/** How often a worker is checked. */
const LOOK_MS = 5000;
/**
 * After this number of checks without an answer the worker is killed, since its clients would wait for
 * ever.
 */
const SILENT_LOOKS_MAX = 6;
const TERMINATE_WITHIN_MS = 5000;
/** A worker is late when it has not answered a check, or confirmed a client, for so long. */
const LATE_MS = 1000;

export class WorkerProcess {
  readonly calls: Calls<WorkerDuties>;
  /** Resolves when the process has ended, to a text that says how. */
  readonly ended: Promise<string>;
  #load: WorkerLoad = {
    ...{ clients: 0, busy: 0, given: 0 },
    ...{ freeSlots: 0, waiting: 0, waitingSince: Number.POSITIVE_INFINITY },
  };
  readonly #child: ChildProcess;
  /** The socket on which clients are sent. */
  readonly #clients: number;
  /** The worker's end of it, which still has the clients that a dead worker has not received. */
  readonly #clientsThere: number;
  /** The number of clients sent so far. */
  #given = 0;
  #hasEnded = false;
  /** The number of checks since its last answer. */
  #silentLooks = 0;
  /** The time of the first check or client since it was last heard; undefined without one. */
  #awaitedSince: number | undefined;

  private constructor(
    child: ChildProcess,
    [clients, clientsThere]: readonly [number, number],
    { calls, questions }: { readonly calls: Conn; readonly questions: Conn },
    { duties, answer, onReturned }: WorkerEvents,
    { ended, lookMs }: { readonly ended: Promise<string>; readonly lookMs: number },
  ) {
    this.#child = child;
    this.#clients = clients;
    this.#clientsThere = clientsThere;
    this.calls = new Calls(calls, duties, () => onReturned(this.#takeBack()));
    const looking = setInterval(() => void this.#look(), lookMs);
    this.ended = ended.then((how) => {
      this.#hasEnded = true;
      clearInterval(looking);
      closeDescriptor(clients);
      return this.#hangs ? "it had stopped answering, and was killed" : how;
    });
    const pieces = new Pieces();
    const tell = async (question: Question) => questions.send(packed(await answer(question)));
    questions.handler = {
      onData: (chunk) => {
        for (const question of pieces.add(chunk)) void tell(question as Question);
      },
      onDrain() {},
      onClose() {},
    };
  }

  static async start(
    { file, args }: WorkerProgram,
    events: WorkerEvents,
    lookMs = LOOK_MS,
  ): Promise<WorkerProcess> {
    const ours: number[] = [];
    const theirs: number[] = [];
    let child: ChildProcess;
    try {
      for (let i = 0; i < 3; i++) {
        const [own, other] = socketPair();
        ours.push(own);
        theirs.push(other);
      }
      child = spawn(file, args, {
        argv0: "pgpool",
        cwd: "/",
        stdio: ["ignore", "inherit", "inherit", ...theirs],
      });
    } catch (error) {
      for (const descriptor of [...ours, ...theirs]) closeDescriptor(descriptor);
      throw error;
    }
    const ended = new Promise<string>((resolve) => {
      child.once("error", ({ message }) => resolve(message));
      child.once("exit", (code, signal) => resolve(signal ?? `exit code ${code}`));
    });
    const [calls = -1, clients = -1, questions = -1] = ours;
    const [callsThere = -1, clientsThere = -1, questionsThere = -1] = theirs;
    closeDescriptor(callsThere);
    closeDescriptor(questionsThere);
    const adopt = (descriptor: number) =>
      adoptDescriptor(descriptor, { kind: "unix" }, new Uint8Array());
    const conns = { calls: await adopt(calls), questions: await adopt(questions) };
    const ways = [clients, clientsThere] as const;
    return new WorkerProcess(child, ways, conns, events, { ended, lookMs });
  }

  get pid(): number {
    return this.#child.pid ?? 0;
  }

  get load(): WorkerLoad {
    return this.#load;
  }

  set load(load: WorkerLoad) {
    this.#load = load;
    this.#awaitedSince = undefined;
  }

  /** The number of its clients, including those that are on their way. */
  get clientCount(): number {
    return this.load.clients + this.#given - this.load.given;
  }

  /** Whether it may hang, so that new clients should go to others. */
  get isLate(): boolean {
    return this.#awaitedSince !== undefined && performance.now() - this.#awaitedSince > LATE_MS;
  }

  /** Passes a client's socket to the worker. Throws when that is not possible now. */
  give(client: AcceptedSocket): void {
    // the descriptor #clients may belong to another socket now
    if (this.#hasEnded || this.calls.hasGone) throw new Error("it has ended");
    passClient(this.#clients, client, this.calls.sent);
    closeDescriptor(client.descriptor);
    this.#given++;
    this.#awaitedSince ??= performance.now();
  }

  /**
   * After its end: the clients that it has not received. With the others it may have begun to talk, so they
   * lose their connections.
   */
  #takeBack(): readonly AcceptedSocket[] {
    const clients: AcceptedSocket[] = [];
    const way = this.#clientsThere;
    for (let next = receiveClient(way); next !== undefined; next = receiveClient(way))
      if (next.socket !== undefined) clients.push(next.socket);
    closeDescriptor(way);
    return clients;
  }

  /**
   * Checks whether the worker answers. It counts checks and not time, since the whole machine may have been
   * suspended.
   */
  async #look(): Promise<void> {
    if (this.#hangs) this.kill();
    if (this.#silentLooks++ > 0) return;
    this.#awaitedSince ??= performance.now();
    try {
      await this.calls.ask("isThere", []);
      this.#awaitedSince = undefined;
      this.#silentLooks = 0;
    } catch {
      // It has ended.
    }
  }

  get #hangs(): boolean {
    return this.#silentLooks >= SILENT_LOOKS_MAX;
  }

  /** Ends its clients for a stop. A worker that hangs is killed, which ends them too. */
  terminateAll(): void {
    const late = setTimeout(() => this.kill(), TERMINATE_WITHIN_MS);
    const done = () => clearTimeout(late);
    this.calls.ask("terminateAll", []).then(done, done);
  }

  kill(): void {
    this.#child.kill("SIGKILL");
  }
}
