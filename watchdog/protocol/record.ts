/** The messages that replicate the record of `synchronous_mode`. Pgpool-II ignores them. */

import { z } from "zod";

const ballot = z.int().nonnegative();

/** One node's copy, also the format of its file. It accepts no ballot below `promised`. */
export const replicaSchema = z.object({ promised: ballot, accepted: ballot, text: z.string() });
export type Replica = z.infer<typeof replicaSchema>;

const requestSchema = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("read") }),
  z.object({ kind: z.literal("prepare"), ballot }),
  z.object({ kind: z.literal("accept"), ballot, text: z.string() }),
]);
export type RecordRequest = z.infer<typeof requestSchema>;

/** `id` is random, because packet ids repeat after a restart. */
const messageSchema = z.union([
  z.object({ id: z.string(), request: requestSchema }),
  z.object({ id: z.string(), isGranted: z.boolean(), replica: replicaSchema }),
]);
export type RecordMessage = z.infer<typeof messageSchema>;

export const encodeRecordMessage = (message: RecordMessage): Uint8Array =>
  new TextEncoder().encode(JSON.stringify(message));

export function decodeRecordMessage(body: Uint8Array): RecordMessage | undefined {
  try {
    return messageSchema.parse(JSON.parse(new TextDecoder().decode(body)));
  } catch {
    return undefined;
  }
}
