/** The main process's handle to a worker: spawning, RPC and passing clients. */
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
  /** The worker exited before receiving these clients. */
  readonly onReturned: (clients: readonly AcceptedSocket[]) => void;
  /** Handles a blocking request. */
  readonly answer: (question: Question) => Promise<AllReports>;
};

const LOOK_MS = 5000;
/** The worker is then killed, since its clients would wait forever. */
const SILENT_LOOKS_MAX = 6;
const TERMINATE_WITHIN_MS = 5000;
/** Time allowed to acknowledge a ping or a client. */
const LATE_MS = 1000;

export class WorkerProcess {
  readonly calls: Calls<WorkerDuties>;
  /** Resolves to the exit reason. */
  readonly ended: Promise<string>;
  #load: WorkerLoad = {
    ...{ clients: 0, busy: 0, given: 0 },
    ...{ freeSlots: 0, waiting: 0, waitingSince: Number.POSITIVE_INFINITY },
  };
  readonly #child: ChildProcess;
  /** The socket on which clients are sent. */
  readonly #clients: number;
  /** The worker's end, held open to reclaim unreceived clients if it dies. */
  readonly #clientsThere: number;
  #given = 0;
  #hasEnded = false;
  #silentLooks = 0;
  /** Time of the oldest unacknowledged ping or client. */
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

  /** Includes clients in transit. */
  get clientCount(): number {
    return this.load.clients + this.#given - this.load.given;
  }

  /** Whether it may hang, so that new clients should go to others. */
  get isLate(): boolean {
    return this.#awaitedSince !== undefined && performance.now() - this.#awaitedSince > LATE_MS;
  }

  /** Passes a client's socket to the worker. Throws when that is not possible now. */
  give(client: AcceptedSocket): void {
    // The descriptor may have been reused.
    if (this.#hasEnded || this.calls.hasGone) throw new Error("it has ended");
    passClient(this.#clients, client, this.calls.sent);
    closeDescriptor(client.descriptor);
    this.#given++;
    this.#awaitedSince ??= performance.now();
  }

  /**
   * Returns the clients that the exited worker never received. The others may be mid-protocol and
   * are disconnected.
   */
  #takeBack(): readonly AcceptedSocket[] {
    const clients: AcceptedSocket[] = [];
    const way = this.#clientsThere;
    for (let next = receiveClient(way); next !== undefined; next = receiveClient(way))
      if (next.socket !== undefined) clients.push(next.socket);
    closeDescriptor(way);
    return clients;
  }

  /** Counts missed pings instead of time, since the machine may have been suspended. */
  async #look(): Promise<void> {
    if (this.#hangs) this.kill();
    if (this.#silentLooks++ > 0) return;
    this.#awaitedSince ??= performance.now();
    try {
      await this.calls.ask("isThere", []);
      this.#awaitedSince = undefined;
      this.#silentLooks = 0;
    } catch {
      // The worker exited.
    }
  }

  get #hangs(): boolean {
    return this.#silentLooks >= SILENT_LOOKS_MAX;
  }

  /** Terminates its clients for shutdown. A hung worker is killed. */
  terminateAll(): void {
    const late = setTimeout(() => this.kill(), TERMINATE_WITHIN_MS);
    const done = () => clearTimeout(late);
    this.calls.ask("terminateAll", []).then(done, done);
  }

  kill(): void {
    this.#child.kill("SIGKILL");
  }
}
