/**
 * Finds and signals the clients of peers. The sender checks the caller's privileges, and anyone can
 * connect to a peer. So the receiver first has the sender, at its address in [peers], confirm the request.
 */
import type { Log } from "../../../core/base/ports.ts";
import type { Peer } from "../../../core/config/pools/pools_file.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { SignalFunction } from "../../../core/sql/analysis/signal_calls.ts";
import {
  decodePeerResponse,
  digestOf,
  encodePeerMessage,
  type PeerMessage,
  type PeerRequest,
  type PeerResponse,
} from "../../../core/wire/peer_signals.ts";
import type { BackendDeps } from "../../server/backend.ts";
import type { CancelKey, CancelKeys, Cancellable } from "../../server/cancel_keys.ts";
import { reasonOf } from "../../server/connection.ts";
import type { Role } from "../../server/login_identity.ts";
import { mayBeIssuedBy } from "../../server/virtual_pids.ts";
import { randomBytes } from "../../util/random_bytes.ts";
import type { ClientAddress, ClientDirectory } from "./other_engines.ts";
import { sendToPeer } from "./peer_connection.ts";

export interface PeerEngine {
  readonly config: Config;
  readonly log: Log;
  readonly backendDeps: BackendDeps;
  readonly cancelKeys: CancelKeys<Cancellable>;
  /** The clients of this pgpool, in all workers. */
  readonly clients: { readonly signals: ClientDirectory };
}

const NONCE_SIZE = 16;

/** The clients of this pgpool and of its peers. */
export class PeerDirectory implements ClientDirectory {
  readonly #engine: PeerEngine;

  constructor(engine: PeerEngine) {
    this.#engine = engine;
  }

  async roleOfClient(address: ClientAddress): Promise<Role | undefined> {
    const role = await this.#engine.clients.signals.roleOfClient(address);
    return role ?? (await this.#ask(address, { kind: "role" })).find(isRole);
  }

  async signalClient(address: ClientAddress, role: string, kind: SignalFunction): Promise<boolean> {
    if (await this.#engine.clients.signals.signalClient(address, role, kind)) return true;
    return (await this.#ask(address, { kind, role })).includes(true);
  }

  #ask(
    { pid, server }: ClientAddress,
    question: { kind: "role" } | { kind: SignalFunction; role: string },
  ): Promise<(PeerResponse | undefined)[]> {
    const { config, cancelKeys } = this.#engine;
    const issuers = peersOf(config).filter(([id]) => mayBeIssuedBy(pid, id));
    const responses = issuers.map(async ([id, peer]) => {
      const nonce = Buffer.from(randomBytes(NONCE_SIZE)).toString("base64url");
      const request = { ...question, from: config.peer_id, nonce, server };
      // Cancel keys are found in any worker. This one is valid once, which prevents a replay.
      const key = confirmationKey(pid, digestOfRequest(request));
      cancelKeys.add(key, { cancel: async () => cancelKeys.revoke(key) });
      try {
        return await exchange(this.#engine, [id, peer], pid, request);
      } finally {
        cancelKeys.revoke(key);
      }
    });
    return Promise.all(responses);
  }
}

export async function respondToPeer(
  engine: PeerEngine & { cancel(key: CancelKey, log: Log): Promise<boolean> },
  pid: number,
  message: PeerMessage,
  log: Log,
): Promise<PeerResponse> {
  if (message.kind === "confirm")
    return await engine.cancel(confirmationKey(pid, message.digest), log);
  const sender = peersOf(engine.config).find(([id]) => id === message.from);
  const confirm = { kind: "confirm", digest: digestOfRequest(message) } as const;
  if (sender === undefined || (await exchange(engine, sender, pid, confirm)) !== true) {
    log.write(
      "LOG",
      `ignoring a request for client ${pid} that peer ${message.from} did not confirm`,
    );
    return false;
  }
  const { signals } = engine.clients;
  const address = { pid, server: message.server };
  if (message.kind === "role") return (await signals.roleOfClient(address)) ?? false;
  return await signals.signalClient(address, message.role, message.kind);
}

export const peersOf = ({ peer_id: ownId, pools }: Config): [number, Peer][] =>
  ownId === 0 ? [] : [...(pools?.peers ?? [])].filter(([id]) => id !== ownId);

/** Undefined if the peer does not respond. */
async function exchange(
  { backendDeps, log }: PeerEngine,
  [id, peer]: [number, Peer],
  processId: number,
  message: PeerMessage,
): Promise<PeerResponse | undefined> {
  try {
    const key = { processId, secretKey: encodePeerMessage(message) };
    return decodePeerResponse(await sendToPeer(backendDeps.transport, peer, key));
  } catch (error) {
    const failure = `could not send a request for client ${processId} to peer ${id}`;
    log.write("LOG", failure, { detail: reasonOf(error) });
    return undefined;
  }
}

/** Independent of the order of the fields. */
const digestOfRequest = (request: PeerRequest): string =>
  digestOf(JSON.stringify(request, Object.keys(request).sort()));

/** The prefix makes it longer than any client's secret. */
const confirmationKey = (processId: number, digest: string): CancelKey => ({
  processId,
  secretKey: Buffer.from(`confirmation of a request to a peer: ${digest}`),
});

const isRole = (response: PeerResponse | undefined): response is Role =>
  typeof response === "number" || typeof response === "string";
