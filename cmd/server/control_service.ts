/** Serves the control socket, and PCP on a private socket beside it. See cli/control_socket.ts. */
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { chmodSync, lstatSync, mkdirSync, rmSync } from "node:fs";
import { createServer, type Socket } from "node:net";
import { basename, join } from "node:path";
import { createInterface } from "node:readline";
import { z } from "zod";
import type { Log } from "../../core/base/ports.ts";
import { encodeText } from "../../core/wire/text.ts";
import { respondToOwner } from "../../pcp/console.ts";
import type { PcpServices } from "../../pcp/services.ts";
import { reasonOf } from "../../proxy/server/connection.ts";
import { nodeTransport } from "../../proxy/transport/node.ts";
import {
  CONTROL_SUFFIX,
  controlDirectory,
  type Identity,
  isOwnedByUs,
  socketsIn,
} from "../cli/control_socket.ts";
import type { ConfigLocation } from "../cli/load_config.ts";
import { isAlive } from "../cli/pid_file.ts";
import { createPcpServer, type PcpServiceDeps } from "./pcp_service.ts";
import type { RuntimeState } from "./process/runtime_state.ts";

/** The response to `describe`. It contains passwords, so it must never be written to a file. */
export type Description = { readonly location: ConfigLocation; readonly state: RuntimeState };

const requestSchema = z.union([
  z.object({ kind: z.enum(["identify", "describe"]) }),
  z.object({ kind: z.literal("console"), command: z.string() }),
]);

const PCP_USER = "owner";

export class ControlService {
  readonly #services: PcpServices;
  readonly #deps: PcpServiceDeps;
  readonly #describe: () => Description;
  readonly #closers: (() => unknown)[] = [];

  constructor(services: PcpServices, deps: PcpServiceDeps, describe: () => Description) {
    this.#services = services;
    this.#deps = deps;
    this.#describe = describe;
  }

  /** A failure is only logged: pgpool can serve clients without a writable directory. */
  async open(log: Log): Promise<void> {
    const directory = controlDirectory(process.env);
    try {
      prepareDirectory(directory);
      // Named by pid, because two processes run during an upgrade.
      const base = join(directory, String(process.pid));
      const pcp = await this.#listenForPcp(`${base}.pcp`);
      const identity = { pid: process.pid, port: this.#deps.config().port, pcp };
      const server = createServer((socket) => this.#accept(socket, identity));
      await once(server.listen(base + CONTROL_SUFFIX), "listening");
      server.on("error", (error) => log.write("LOG", `control socket: ${error.message}`));
      this.#closers.push(
        () => server.close(),
        () => rmSync(base + CONTROL_SUFFIX, { force: true }),
      );
    } catch (error) {
      await this.close();
      log.write("LOG", `could not create the control socket in "${directory}"`, {
        detail: reasonOf(error),
        hint: "To use doctor, pcp and console, set PGPOOL_RUN_DIR to a writable directory.",
      });
    }
  }

  /** Commands in progress continue. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#closers.splice(0).map(async (close) => void close()));
  }

  async #listenForPcp(path: string): Promise<Identity["pcp"]> {
    const password = randomBytes(24).toString("hex");
    const users = encodeText(`${PCP_USER}:${createHash("md5").update(password).digest("hex")}\n`);
    const server = createPcpServer(this.#services, this.#deps, async () => users);
    const listener = await nodeTransport.listen({ kind: "unix", path, mode: 0o600 }, (conn) =>
      server.accept(conn),
    );
    this.#closers.push(
      () => listener.close(),
      () => rmSync(path, { force: true }),
    );
    return { path, user: PCP_USER, password };
  }

  #accept(socket: Socket, identity: Identity): void {
    const closed = new AbortController();
    socket.on("error", () => socket.destroy());
    socket.on("close", () => closed.abort());
    const lines = createInterface({ input: socket }).on("error", () => {});
    lines.once("line", (line) =>
      this.#respond(line, identity, closed.signal).then(
        (response) => socket.end(`${JSON.stringify(response)}\n`),
        () => socket.destroy(),
      ),
    );
  }

  async #respond(line: string, identity: Identity, signal: AbortSignal): Promise<unknown> {
    const request = requestSchema.parse(JSON.parse(line));
    if (request.kind !== "console")
      return request.kind === "identify" ? identity : this.#describe();
    return await respondToOwner(request.command, this.#services, signal);
  }
}

/** Creates the private directory, and removes the sockets of killed servers. */
function prepareDirectory(directory: string): void {
  mkdirSync(directory, { recursive: true, mode: 0o700 });
  if (!isOwnedByUs(directory) || !lstatSync(directory).isDirectory())
    throw new Error("it is not a directory owned by this user");
  chmodSync(directory, 0o700);
  for (const path of socketsIn(directory)) {
    const pid = Number(/^(\d+)\.(?:control|pcp)$/.exec(basename(path))?.[1]);
    // A restarted container reuses the pid.
    if (pid > 0 && (pid === process.pid || !isAlive(pid))) rmSync(path, { force: true });
  }
}
