/** Encodes the messages that complete a client's login on an already open connection. */
import { authenticationOk, backendKeyData, readyForQuery } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import type { Backend } from "./backend.ts";
import type { CancelKey } from "./cancel_keys.ts";

const authOk = authenticationOk();
const ready = readyForQuery("I");
/** The type, the length and the process id of BackendKeyData, before the secret. */
const KEY_HEADER_SIZE = 9;

/** In PostgreSQL's order, as one buffer. */
export function encodeLoginResponse(main: Backend, key: CancelKey): Uint8Array {
  const { negotiated, parameterStatuses } = main;
  const notices = main.takeNotices();
  if (negotiated === undefined && notices.length === 0 && key.secretKey.length > 0)
    return encodeSimpleResponse(parameterStatuses, key);
  const parts = negotiated === undefined ? [] : [negotiated];
  parts.push(authOk, ...notices, parameterStatuses);
  if (key.secretKey.length > 0) parts.push(backendKeyData(key.processId, key.secretKey));
  parts.push(ready);
  return Buffer.concat(parts);
}

/** Fast path without notices or protocol negotiation. */
function encodeSimpleResponse(
  statuses: Uint8Array,
  { processId, secretKey }: CancelKey,
): Uint8Array {
  const keyAt = authOk.length + statuses.length;
  const readyAt = keyAt + KEY_HEADER_SIZE + secretKey.length;
  const bytes = new Uint8Array(readyAt + ready.length);
  bytes.set(authOk);
  bytes.set(statuses, authOk.length);
  bytes[keyAt] = BACKEND.BackendKeyData;
  writeInt32(bytes, keyAt + 1, KEY_HEADER_SIZE - 1 + secretKey.length);
  writeInt32(bytes, keyAt + 5, processId);
  bytes.set(secretKey, keyAt + KEY_HEADER_SIZE);
  bytes.set(ready, readyAt);
  return bytes;
}

function writeInt32(bytes: Uint8Array, at: number, value: number): void {
  bytes[at] = value >>> 24;
  bytes[at + 1] = value >>> 16;
  bytes[at + 2] = value >>> 8;
  bytes[at + 3] = value;
}
