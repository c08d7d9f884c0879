/** Tells an unused copy of an old primary from one that was started and wrote WAL of its own. */
import { createHash } from "node:crypto";
import { createReadStream } from "node:fs";
import { buffer } from "node:stream/consumers";
import { segmentName } from "../../core/failover/recovery/rejoin.ts";
import { type DataDirectory, segmentsAt } from "./data_directory.ts";
import type { Job } from "./job.ts";
import type { Server } from "./server.ts";
import { withArchivedSegment } from "./wal.ts";
import { endOf, findLastRecord, type WalRecord } from "./wal_end.ts";

/** Segments can be larger than the maximum size of a bytea. */
const CHUNK_BYTES_MAX = 16n * 2n ** 20n;

/** Covers the link in a record header, and the page headers that may precede it. */
const LINK_BYTES_MAX = 128n;

/** A range within one segment. */
type Chunk = { readonly start: bigint; readonly offset: number; readonly length: number };

/**
 * Whether its WAL since the last checkpoint equals the primary's. WAL that neither the primary nor the
 * archive has is skipped, except for the last chunk.
 */
export async function isWalPrefix(job: Job, server: Server, data: DataDirectory): Promise<boolean> {
  const last = await findLastRecord(job.programs, data);
  if (last === undefined || !(await isContinued(job, server, data, last))) return false;
  const chunks = chunksOf(data, data.checkpoint, last.lsn + last.length).reverse();
  for (const [at, chunk] of chunks.entries()) {
    const expected = await primaryDigest(job, server, data, chunk);
    if (expected === undefined) return at > 0;
    const own = segmentsAt(data, chunk.start).at(-1);
    if (own === undefined || (await digestOf(own.path, chunk)) !== expected) return false;
  }
  return true;
}

/**
 * Whether the primary's next record links to `last`. Equal bytes are not enough: a standby that connects
 * to a restored primary overwrites the start of its current segment with that server's WAL.
 */
async function isContinued(
  job: Job,
  server: Server,
  data: DataDirectory,
  last: WalRecord,
): Promise<boolean> {
  const end = endOf(last, data);
  const start = last.isSwitch ? end : last.lsn + last.length;
  // xl_prev is aligned, so it never spans two chunks.
  const link = Buffer.from(BigUint64Array.of(last.lsn).buffer);
  for (const chunk of chunksOf(data, start, end + LINK_BYTES_MAX))
    if ((await primaryBytes(job, server, data, chunk))?.includes(link)) return true;
  return false;
}

function chunksOf({ segmentSize }: DataDirectory, from: bigint, end: bigint): Chunk[] {
  const size = segmentSize < CHUNK_BYTES_MAX ? segmentSize : CHUNK_BYTES_MAX;
  const chunks: Chunk[] = [];
  for (let start = from; start < end;) {
    const boundary = start - (start % size) + size;
    const length = Number((boundary < end ? boundary : end) - start);
    chunks.push({ start, offset: Number(start % segmentSize), length });
    start = boundary;
  }
  return chunks;
}

/** Undefined if neither the primary nor the archive has the segment. */
async function primaryDigest(
  job: Job,
  server: Server,
  { segmentSize }: DataDirectory,
  chunk: Chunk,
): Promise<string | undefined> {
  const { programs, primary } = job;
  const name = segmentName(primary.history, chunk.start, segmentSize);
  const digest = await programs.value(
    primary.conninfo,
    `SELECT pg_catalog.encode(pg_catalog.sha256(
       pg_catalog.pg_read_binary_file('pg_wal/${name}', ${chunk.offset}, ${chunk.length}, true)), 'hex')`,
  );
  return digest || (await withArchivedSegment(job, server, name, (path) => digestOf(path, chunk)));
}

/** Like `primaryDigest`, for a short range. */
async function primaryBytes(
  job: Job,
  server: Server,
  { segmentSize }: DataDirectory,
  { start, offset, length }: Chunk,
): Promise<Buffer | undefined> {
  const { programs, primary } = job;
  const name = segmentName(primary.history, start, segmentSize);
  const hex = await programs.value(
    primary.conninfo,
    `SELECT pg_catalog.encode(
       pg_catalog.pg_read_binary_file('pg_wal/${name}', ${offset}, ${length}, true), 'hex')`,
  );
  if (hex) return Buffer.from(hex, "hex");
  return await withArchivedSegment(job, server, name, (path) =>
    buffer(createReadStream(path, { start: offset, end: offset + length - 1 })),
  );
}

async function digestOf(path: string, { offset, length }: Chunk): Promise<string> {
  const hash = createHash("sha256");
  for await (const bytes of createReadStream(path, { start: offset, end: offset + length - 1 }))
    hash.update(bytes);
  return hash.digest("hex");
}
