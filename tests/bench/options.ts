/** Command-line options shared by the pooler benchmarks. */
import type { PoolerOptions } from "./contenders.ts";

export const poolerFlags = {
  "pool-mode": { type: "string", default: "transaction" },
  conf: { type: "string", multiple: true },
  baseline: { type: "string" },
  help: { type: "boolean" },
} as const;

export const poolerUsage = `  --pool-mode MODE  transaction (default), or session, which adds Pgpool-II if installed
  --conf LINE       additional line of pgpool.conf; may be repeated
  --baseline PATH   another pgpool executable to compare with

PGBOUNCER names the PgBouncer executable; by default it is used if found in PATH.`;

export function usageError(message: string): never {
  console.error(`${message}; see --help`);
  process.exit(2);
}

export const positiveInteger = (flag: string, text: string): number =>
  /^[1-9]\d*$/.test(text) ? Number(text) : usageError(`--${flag} must be a positive integer`);

export const positiveNumber = (flag: string, text: string): number =>
  Number.isFinite(Number(text)) && Number(text) > 0
    ? Number(text)
    : usageError(`--${flag} must be a positive number`);

export function poolerOptions(
  args: { readonly "pool-mode": string; readonly conf?: string[]; readonly baseline?: string },
  clients: number,
): PoolerOptions {
  const { "pool-mode": poolMode, conf = [], baseline } = args;
  if (poolMode !== "transaction" && poolMode !== "session")
    usageError("--pool-mode must be transaction or session");
  // Spare slots, because the clients of the previous run may still be disconnecting.
  const slots = clients + 8;
  const poolSize = poolMode === "transaction" ? 20 : slots;
  return { poolMode, poolSize, maxClients: Math.max(500, slots), conf, baseline };
}
