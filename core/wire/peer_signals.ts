/**
 * The messages with which peers find and signal each other's clients. Each is the secret of a
 * CancelRequest, which needs no login, client slot or PROXY header.
 */
import { createHash } from "node:crypto";
import { z } from "zod";
import { hasAt } from "./compare.ts";

const PREFIX = new TextEncoder().encode("pgpool signal ");

const request = {
  /** The sender's peer_id. */
  from: z.int(),
  /** Makes the confirmation key unguessable. */
  nonce: z.string(),
  server: z.string(),
};

const messageSchema = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("role"), ...request }),
  z.object({
    kind: z.literal(["pg_cancel_backend", "pg_terminate_backend"]),
    ...request,
    role: z.string(),
  }),
  /** Asks the alleged sender whether it has sent the request with this digest. */
  z.object({ kind: z.literal("confirm"), digest: z.string() }),
]);

export type PeerMessage = z.infer<typeof messageSchema>;
export type PeerRequest = Exclude<PeerMessage, { kind: "confirm" }>;

/** A role, or whether the request has succeeded. */
const responseSchema = z.union([z.int(), z.string(), z.boolean()]);

export type PeerResponse = z.infer<typeof responseSchema>;

export const encodePeerMessage = (message: PeerMessage): Uint8Array =>
  Uint8Array.of(...PREFIX, ...encodeJson(message));

/** Undefined for an ordinary secret. */
export const decodePeerMessage = (secret: Uint8Array): PeerMessage | undefined =>
  hasAt(secret, 0, PREFIX) ? decodeJson(messageSchema, secret.subarray(PREFIX.length)) : undefined;

export const encodePeerResponse = (response: PeerResponse): Uint8Array => encodeJson(response);

export const decodePeerResponse = (bytes: Uint8Array): PeerResponse | undefined =>
  decodeJson(responseSchema, bytes);

/** Keeps text of any length within the size limit of a secret. */
export const digestOf = (data: string | Uint8Array): string =>
  createHash("sha256").update(data).digest("base64url");

export const encodeJson = (value: unknown): Uint8Array =>
  new TextEncoder().encode(JSON.stringify(value));

export function decodeJson<T>(schema: z.ZodType<T>, bytes: Uint8Array): T | undefined {
  try {
    return schema.safeParse(JSON.parse(new TextDecoder().decode(bytes))).data;
  } catch {
    return undefined; // not JSON
  }
}
