/** Sends the steps of a command to peers, and authenticates theirs. See core/wire/peer_commands.ts. */

import { randomUUID } from "node:crypto";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import { type NamedPeer, type PeerGroup, peerGroups } from "../../../core/config/peers.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  type CommandMessage,
  decodeStepRequest,
  decodeStepResult,
  encodeCommandMessage,
  type PeerStep,
  type StepRequest,
  type StepResult,
  signatureOf,
} from "../../../core/wire/peer_commands.ts";
import { encodeJson } from "../../../core/wire/peer_signals.ts";
import { reasonOf } from "../../../proxy/server/connection.ts";
import type { PeerSteps } from "./peer_steps.ts";

export type LinkDeps = {
  readonly config: () => Config;
  /** Sends the secret in a CancelRequest, and resolves to the response. */
  readonly send: (peer: NamedPeer, secret: Uint8Array) => Promise<Uint8Array>;
  readonly log: Log;
};

/** Below the timeout of `send`, so that the sender learns why. */
const FETCH_TIMEOUT_MS = 5000;

const failed = (message: string, detail?: string): StepResult => ({
  kind: "failed",
  message,
  detail,
});

export class PeerLinks {
  readonly #deps: LinkDeps;
  readonly #steps: PeerSteps;
  /** By nonce. Each can be fetched once. */
  readonly #unfetched = new Map<string, (challenge: string) => StepRequest>();

  constructor(deps: LinkDeps, steps: PeerSteps) {
    this.#deps = deps;
    this.#steps = steps;
  }

  /** Never rejects. */
  async executeOn(peer: NamedPeer, group: PeerGroup, step: PeerStep): Promise<StepResult> {
    const { self: from, key = "" } = group;
    const { name: to } = peer;
    const nonce = randomUUID();
    this.#unfetched.set(nonce, (challenge) => ({
      to,
      step,
      signature: signatureOf(key, challenge, to, step),
    }));
    try {
      const message = encodeCommandMessage({ kind: "notify", from, nonce });
      const result = decodeStepResult(await this.#deps.send(peer, message));
      return (
        result ?? failed("no valid response", "It may be stopping, full, or an older version.")
      );
    } catch (error) {
      return failed("unreachable", reasonOf(error));
    } finally {
      this.#unfetched.delete(nonce);
    }
  }

  /** Never rejects. */
  async executeHere(step: PeerStep, from = "an operator"): Promise<StepResult> {
    try {
      const kind = (await this.#steps.execute(step, from)) ? "done" : "waiting";
      const names = peerGroups(this.#deps.config()).map(({ self }) => self);
      const isPreview = step.kind === "check" && step.command === "reload";
      return { kind, names, target: isPreview ? await this.#steps.previewReload() : undefined };
    } catch (error) {
      return error instanceof PgpoolError
        ? failed(error.message, error.detail)
        : failed(reasonOf(error));
    }
  }

  /** Handles a message that anyone may have sent. */
  async respond(message: CommandMessage): Promise<Uint8Array> {
    if (message.kind === "notify") return encodeJson(await this.#onNotify(message));
    const request = this.#unfetched.get(message.nonce)?.(message.challenge);
    this.#unfetched.delete(message.nonce);
    return encodeJson(request ?? null);
  }

  async #onNotify({ from, nonce }: CommandMessage & { kind: "notify" }): Promise<StepResult> {
    const { config, send, log } = this.#deps;
    const refuse = (detail: string) => {
      log.write("LOG", "ignoring a command that no peer has confirmed", { detail });
      return failed("command refused", detail);
    };
    const isSender = ({ name }: NamedPeer) => name === from;
    const group = peerGroups(config()).find(({ members }) => members.some(isSender));
    const sender = group?.members.find(isSender);
    if (group === undefined || sender === undefined) return refuse("The sender is not listed.");
    if (group.key === "") return refuse("Set wd_authkey, or list the pgpools in [peers].");
    const challenge = randomUUID();
    const fetched = send(sender, encodeCommandMessage({ kind: "fetch", nonce, challenge })).then(
      decodeStepRequest,
      () => undefined,
    );
    const request = await withTimeoutOr(fetched, FETCH_TIMEOUT_MS, undefined);
    if (request === undefined)
      return refuse(`It got no confirmation from its address for ${from}.`);
    const { to, step, signature } = request;
    if (signature !== signatureOf(group.key ?? "", challenge, to, step))
      return refuse("wd_authkey does not match.");
    if (to !== group.self) return refuse(`The address of ${to} leads to ${group.self}.`);
    return await this.executeHere(step, from);
  }
}
