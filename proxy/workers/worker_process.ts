/** The main process's handle to a worker: spawning, RPC and passing clients. */
import { type ChildProcess, spawn } from "node:child_process";
import { adoptDescriptor } from "../transport/bun.ts";
import type { AcceptedSocket, Conn } from "../transport/conn.ts";
import { closeDescriptor, socketPair } from "../transport/kernel/pair.ts";
import { passClient, receiveClient } from "./passed_clients.ts";
import type { AllReports, MainApi, ReportRequest, WorkerApi, WorkerLoad } from "./rpc_api.ts";
import { encodeMessage, MessageDecoder, RpcChannel } from "./rpc_channel.ts";

/** The program to run, which calls cmd/server/worker.ts. */
export type WorkerProgram = { readonly file: string; readonly args: readonly string[] };

type WorkerEvents = {
  readonly handlers: MainApi;
  /** The worker exited before receiving these clients. */
  readonly onReturned: (clients: readonly AcceptedSocket[]) => void;
  /** Handles a blocking request. */
  readonly respond: (request: ReportRequest) => Promise<AllReports>;
};

const PING_INTERVAL_MS = 5000;
/** The worker is then killed, since its clients would wait forever. */
const MISSED_PINGS_MAX = 6;
const TERMINATE_TIMEOUT_MS = 5000;
/** Time allowed to acknowledge a ping or a client. */
const UNRESPONSIVE_MS = 1000;

export class WorkerProcess {
  readonly calls: RpcChannel<WorkerApi>;
  /** Resolves to the exit reason. */
  readonly exited: Promise<string>;
  #load: WorkerLoad = {
    ...{ clients: 0, busy: 0, received: 0 },
    ...{ freeSlots: 0, waiting: 0, waitingSince: Number.POSITIVE_INFINITY },
  };
  readonly #child: ChildProcess;
  /** The socket on which clients are sent. */
  readonly #clientsFd: number;
  /** The worker's end, held open to reclaim unreceived clients if it dies. */
  readonly #childClientsFd: number;
  #clientsSent = 0;
  #hasExited = false;
  #missedPings = 0;
  /** Time of the oldest unacknowledged ping or client. */
  #pendingSince: number | undefined;

  private constructor(
    child: ChildProcess,
    [clients, childClientsFd]: readonly [number, number],
    { calls, requests }: { readonly calls: Conn; readonly requests: Conn },
    { handlers, respond, onReturned }: WorkerEvents,
    {
      exited,
      pingIntervalMs,
    }: { readonly exited: Promise<string>; readonly pingIntervalMs: number },
  ) {
    this.#child = child;
    this.#clientsFd = clients;
    this.#childClientsFd = childClientsFd;
    this.calls = new RpcChannel(calls, handlers, () => onReturned(this.#reclaimClients()));
    const pingTimer = setInterval(() => void this.#ping(), pingIntervalMs);
    this.exited = exited.then((exitReason) => {
      this.#hasExited = true;
      clearInterval(pingTimer);
      closeDescriptor(clients);
      return this.#isHung ? "it stopped responding and was killed" : exitReason;
    });
    const decoder = new MessageDecoder();
    const handleRequest = async (request: ReportRequest) =>
      requests.send(encodeMessage(await respond(request)));
    requests.handler = {
      onData: (chunk) => {
        for (const request of decoder.add(chunk)) void handleRequest(request as ReportRequest);
      },
      onDrain() {},
      onClose() {},
    };
  }

  static async start(
    { file, args }: WorkerProgram,
    events: WorkerEvents,
    pingIntervalMs = PING_INTERVAL_MS,
  ): Promise<WorkerProcess> {
    const parentFds: number[] = [];
    const childFds: number[] = [];
    let child: ChildProcess;
    try {
      for (let i = 0; i < 3; i++) {
        const [parentFd, childFd] = socketPair();
        parentFds.push(parentFd);
        childFds.push(childFd);
      }
      child = spawn(file, args, {
        argv0: "pgpool",
        cwd: "/",
        stdio: ["ignore", "inherit", "inherit", ...childFds],
      });
    } catch (error) {
      for (const descriptor of [...parentFds, ...childFds]) closeDescriptor(descriptor);
      throw error;
    }
    const exited = new Promise<string>((resolve) => {
      child.once("error", ({ message }) => resolve(message));
      child.once("exit", (code, signal) => resolve(signal ?? `exit code ${code}`));
    });
    const [calls = -1, clients = -1, requests = -1] = parentFds;
    const [childCallsFd = -1, childClientsFd = -1, childRequestsFd = -1] = childFds;
    closeDescriptor(childCallsFd);
    closeDescriptor(childRequestsFd);
    const adopt = (descriptor: number) =>
      adoptDescriptor(descriptor, { kind: "unix" }, new Uint8Array());
    const conns = { calls: await adopt(calls), requests: await adopt(requests) };
    const clientFds = [clients, childClientsFd] as const;
    return new WorkerProcess(child, clientFds, conns, events, { exited, pingIntervalMs });
  }

  get pid(): number {
    return this.#child.pid ?? 0;
  }

  get load(): WorkerLoad {
    return this.#load;
  }

  set load(load: WorkerLoad) {
    this.#load = load;
    this.#pendingSince = undefined;
  }

  /** Includes clients in transit. */
  get clientCount(): number {
    return this.load.clients + this.#clientsSent - this.load.received;
  }

  /** Whether it may hang, so that new clients should go to others. */
  get isUnresponsive(): boolean {
    return (
      this.#pendingSince !== undefined && performance.now() - this.#pendingSince > UNRESPONSIVE_MS
    );
  }

  /** Passes a client's socket to the worker. Throws when that is not possible now. */
  sendClient(client: AcceptedSocket): void {
    // The descriptor may have been reused.
    if (this.#hasExited || this.calls.isClosed) throw new Error("the worker has exited");
    passClient(this.#clientsFd, client, this.calls.sent);
    closeDescriptor(client.descriptor);
    this.#clientsSent++;
    this.#pendingSince ??= performance.now();
  }

  /**
   * Returns the clients that the exited worker never received. The others may be mid-protocol and
   * are disconnected.
   */
  #reclaimClients(): readonly AcceptedSocket[] {
    const clients: AcceptedSocket[] = [];
    const channelFd = this.#childClientsFd;
    for (let next = receiveClient(channelFd); next !== undefined; next = receiveClient(channelFd))
      if (next.socket !== undefined) clients.push(next.socket);
    closeDescriptor(channelFd);
    return clients;
  }

  /** Counts missed pings instead of time, since the machine may have been suspended. */
  async #ping(): Promise<void> {
    if (this.#isHung) this.kill();
    if (this.#missedPings++ > 0) return;
    this.#pendingSince ??= performance.now();
    try {
      await this.calls.call("ping", []);
      this.#pendingSince = undefined;
      this.#missedPings = 0;
    } catch {
      // The worker exited.
    }
  }

  get #isHung(): boolean {
    return this.#missedPings >= MISSED_PINGS_MAX;
  }

  /** Terminates its clients for shutdown. A hung worker is killed. */
  terminateAll(): void {
    const killTimer = setTimeout(() => this.kill(), TERMINATE_TIMEOUT_MS);
    const done = () => clearTimeout(killTimer);
    this.calls.call("terminateAll", []).then(done, done);
  }

  kill(): void {
    this.#child.kill("SIGKILL");
  }
}
