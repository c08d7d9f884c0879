/**
 * The messages with which a pgpool runs console commands on its peers. As in peer_signals.ts, each
 * is the secret of a CancelRequest. Anyone can send one, so `notify` carries no command: the
 * receiver fetches it from the address that its own configuration has for the sender.
 */
import { createHmac } from "node:crypto";
import { z } from "zod";
import { hasAt } from "./compare.ts";
import { decodeJson, encodeJson } from "./peer_signals.ts";

const PREFIX = new TextEncoder().encode("pgpool command ");

const messageSchema = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("notify"), from: z.string(), nonce: z.string() }),
  /** `challenge` is signed with the request, which prevents a replay. */
  z.object({ kind: z.literal("fetch"), nonce: z.string(), challenge: z.string() }),
]);
export type CommandMessage = z.infer<typeof messageSchema>;

const database = z.string().optional();
const id = z.string();

const stepSchema = z.discriminatedUnion("kind", [
  /** Changes nothing. */
  z.object({ kind: z.literal("check"), command: z.enum(["pause", "resume", "reload"]) }),
  z.object({ kind: z.literal("pause"), id, database, durationMs: z.number().optional() }),
  /** Waits briefly for that pause to complete. */
  z.object({ kind: z.literal("await"), id }),
  z.object({ kind: z.literal("withdraw"), id }),
  z.object({ kind: z.literal("resume"), database }),
  z.object({ kind: z.literal("reload") }),
]);
export type PeerStep = z.infer<typeof stepSchema>;

/** The response to `fetch`. `to` is the name of the intended receiver. */
const requestSchema = z.object({ to: z.string(), step: stepSchema, signature: z.string() });
export type StepRequest = z.infer<typeof requestSchema>;

/** Where a pgpool would write after a reload. `serverId` is missing if it is unknown. */
const targetSchema = z.object({
  isMove: z.boolean(),
  address: z.string(),
  serverId: z.string().optional(),
});
export type ReloadTarget = z.infer<typeof targetSchema>;

/** The response to `notify`. */
const resultSchema = z.discriminatedUnion("kind", [
  /** `names` are those of the responder in each of its groups. */
  z.object({
    kind: z.literal(["done", "waiting"]),
    names: z.array(z.string()),
    target: targetSchema.optional(),
  }),
  z.object({ kind: z.literal("failed"), message: z.string(), detail: z.string().optional() }),
]);
export type StepResult = z.infer<typeof resultSchema>;

export const encodeCommandMessage = (message: CommandMessage): Uint8Array =>
  Uint8Array.of(...PREFIX, ...encodeJson(message));

/** Undefined for any other secret. */
export const decodeCommandMessage = (secret: Uint8Array): CommandMessage | undefined =>
  hasAt(secret, 0, PREFIX) ? decodeJson(messageSchema, secret.subarray(PREFIX.length)) : undefined;

export const decodeStepRequest = (bytes: Uint8Array): StepRequest | undefined =>
  decodeJson(requestSchema, bytes);

export const decodeStepResult = (bytes: Uint8Array): StepResult | undefined =>
  decodeJson(resultSchema, bytes);

export const signatureOf = (key: string, challenge: string, to: string, step: PeerStep): string =>
  createHmac("sha256", key)
    .update(JSON.stringify([challenge, to, step], Object.keys(step).sort()))
    .digest("base64url");
