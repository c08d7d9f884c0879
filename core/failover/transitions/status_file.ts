/**
 * pgpool_status persists node statuses across restarts, one line per node: `up`, `down` or
 * `unused`. The legacy binary format is also readable.
 */

export type RecordedStatus = "up" | "down" | "unused";

/** The binary form of very old versions: 128 native four-byte integers, indexed by node id. */
const BINARY_NODES = 128;
const BINARY_SIZE = BINARY_NODES * 4;

type StatusFile = {
  /**
   * By node id, for each configured backend. Undefined when no node is up in the file, which is then
   * ignored.
   */
  readonly statuses: readonly RecordedStatus[] | undefined;
  readonly invalidLines: number;
};

/** A backend without a line, or with an invalid one, is `unused`. */
export function parseStatusFile(content: Uint8Array, backendCount: number): StatusFile {
  const binary = parseBinary(content);
  const lines =
    binary ??
    new TextDecoder()
      .decode(content)
      .split("\n")
      .filter((line) => line !== "");
  const parsed = lines.map(parseStatus);
  const statuses = Array.from({ length: backendCount }, (_, id) => parsed[id] ?? "unused");
  return {
    statuses: statuses.includes("up") ? statuses : undefined,
    invalidLines: parsed.filter((entry) => entry === undefined).length,
  };
}

function parseBinary(content: Uint8Array): readonly RecordedStatus[] | undefined {
  if (content.length < BINARY_SIZE) return undefined;
  const view = new DataView(content.buffer, content.byteOffset, BINARY_SIZE);
  const statuses: RecordedStatus[] = [];
  for (let id = 0; id < BINARY_NODES; id++) {
    const code = view.getInt32(id * 4, true);
    if (code < 0 || code > 3) return undefined;
    statuses.push(code === 3 ? "down" : code === 0 ? "unused" : "up");
  }
  return statuses.some((status) => status !== "unused") ? statuses : undefined;
}

/** Case-insensitive prefix match, as in Pgpool-II. */
function parseStatus(line: string): RecordedStatus | undefined {
  const text = line.toLowerCase();
  if (text.startsWith("up")) return "up";
  if (text.startsWith("down")) return "down";
  if (text.startsWith("unused")) return "unused";
  return undefined;
}

export function formatStatusFile(statuses: readonly RecordedStatus[]): string {
  return statuses.map((status) => `${status}\n`).join("");
}
