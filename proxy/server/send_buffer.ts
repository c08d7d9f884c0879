/**
 * PostgreSQL writes a long response in pieces, whenever its send buffer is full. Only a response
 * that arrives in one chunk can take the fast path.
 */
import { BACKEND } from "../../core/wire/codes.ts";

/** PQ_SEND_BUFFER_SIZE. */
const SEND_BUFFER_SIZE = 8192;
const READY_FOR_QUERY_SIZE = 6;

/** Whether the server probably wrote this chunk because its buffer was full, so that more follows. */
export const isFullSendBuffer = (chunk: Uint8Array): boolean =>
  chunk.length % SEND_BUFFER_SIZE === 0 &&
  chunk[chunk.length - READY_FOR_QUERY_SIZE] !== BACKEND.ReadyForQuery;
