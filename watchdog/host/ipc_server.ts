/**
 * Server for the watchdog's Unix socket, with one command per connection. A partial command does
 * not block other clients.
 */

import { chmodSync, rmSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import type { Answer } from "../election/node.ts";
import {
  decodeIpcCommand,
  encodeIpcReply,
  type IpcCommand,
  type IpcKeys,
  type IpcReply,
  ipcCutter,
  ipcFrameOf,
} from "../protocol/ipc.ts";
import { replyOf } from "./answers.ts";

export type IpcServerOptions = {
  readonly path: string;
  readonly keys: () => IpcKeys;
  /**
   * Forwards a command. The callback is called at most once. Call the returned function when the
   * client disconnects.
   */
  readonly ask: (command: IpcCommand, answer: (answer: Answer) => void) => () => void;
};

const COMMAND_LIMIT_MS = 10_000;
/** Includes subscribers waiting for notifications, which are never sent. */
const CONNECTIONS_MAX = 128;

export class IpcServer {
  readonly #options: IpcServerOptions;
  readonly #sockets = new Set<Socket>();
  #server: Server | undefined;

  constructor(options: IpcServerOptions) {
    this.#options = options;
  }

  /** Listens, and replaces the socket file of an earlier process. Rejects with the system's error. */
  async listen(): Promise<void> {
    const { path } = this.#options;
    rmSync(path, { force: true });
    const server = createServer((socket) => this.#welcome(socket));
    this.#server = server;
    const listening = new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.once("listening", resolve);
    });
    // Only the owner may connect. Set the umask, since the file is created before `listen` returns.
    const umask = process.umask(0o077);
    server.listen({ path, backlog: 32 });
    process.umask(umask);
    await listening;
    chmodSync(path, 0o700);
    server.on("error", () => {}); // a failed accept concerns only one connection
  }

  close(): void {
    this.#server?.close();
    for (const socket of this.#sockets) socket.destroy();
    rmSync(this.#options.path, { force: true });
  }

  #welcome(socket: Socket): void {
    if (this.#sockets.size >= CONNECTIONS_MAX) {
      socket.on("error", () => {});
      socket.destroy();
      return;
    }
    this.#sockets.add(socket);
    let withdraw: (() => void) | undefined;
    const late = setTimeout(() => socket.destroy(), COMMAND_LIMIT_MS);
    socket.on("error", () => {}); // "close" follows
    socket.once("close", () => {
      clearTimeout(late);
      this.#sockets.delete(socket);
      withdraw?.();
    });
    const cutter = ipcCutter();
    let isAsked = false;
    socket.on("data", (chunk: Buffer) => {
      if (isAsked) return; // one command for each connection
      let piece: Uint8Array | undefined;
      try {
        cutter.push(new Uint8Array(chunk));
        piece = cutter.next();
      } catch {
        socket.destroy(); // the message is longer than any command
        return;
      }
      if (piece === undefined) return;
      isAsked = true;
      clearTimeout(late);
      withdraw = this.#obey(socket, piece);
    });
  }

  #obey(socket: Socket, piece: Uint8Array): (() => void) | undefined {
    const { keys, ask } = this.#options;
    const command = decodeIpcCommand(ipcFrameOf(piece), keys());
    if (command.kind === "refused") {
      reply(socket, command.reply);
      return undefined;
    }
    return ask(command, (answer) => {
      const replied = replyOf(answer);
      if (replied !== undefined) reply(socket, replied);
    });
  }
}

/** How long the client has to read the response and close. */
const LINGER_MS = 5000;

function reply(socket: Socket, answer: IpcReply): void {
  const bytes = encodeIpcReply(answer);
  const late = setTimeout(() => socket.destroy(), LINGER_MS);
  socket.once("close", () => clearTimeout(late));
  if (bytes === undefined) socket.end();
  else socket.end(bytes);
}
