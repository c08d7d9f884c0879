/** Loads whose cost is in moving bytes or opening connections, not in statements. */
import type { Workload } from "./workloads.ts";

/** Applies to both client and server connections. `tls` also uses SCRAM. */
export type Security = "trust" | "scram" | "tls";

/** pgbench does not support COPY, so psql runs it. */
export type CopyLoad = {
  readonly kind: "copy";
  readonly direction: "in" | "out";
  readonly rowCount: number;
};

export type PgbenchLoad = Workload & {
  readonly kind: "pgbench";
  readonly clients: number;
  /** Each transaction opens a new connection. */
  readonly reconnects?: true;
};

export type TransportLoad = (CopyLoad | PgbenchLoad) & { readonly security: Security };

const MILLION = 1_000_000;

/** A row has 100 bytes in COPY's text format. */
export const copyRow = (id: number): string => `${MILLION + id}\t${"x".repeat(91)}\n`;

export const TRANSPORT_SCHEMA = `
  CREATE UNLOGGED TABLE narrow AS
    SELECT ${MILLION} + n AS id, repeat('x', 91) AS body FROM generate_series(1, ${MILLION}) n;
  CREATE UNLOGGED TABLE wide (body text);
  ALTER TABLE wide ALTER body SET STORAGE EXTERNAL;
  INSERT INTO wide SELECT repeat('x', ${10 * MILLION}) FROM generate_series(1, 4);
  CREATE UNLOGGED TABLE sink (LIKE narrow);`;

const copy = (direction: CopyLoad["direction"], rowCount: number): CopyLoad => ({
  kind: "copy",
  direction,
  rowCount,
});

const select = (protocol: Workload["protocol"], from: string): PgbenchLoad => ({
  kind: "pgbench",
  protocol,
  scripts: [`SELECT * FROM ${from};\n`],
  clients: 1,
});

const login = (clients: number): PgbenchLoad => ({
  kind: "pgbench",
  protocol: "simple",
  scripts: ["SELECT 1;\n"],
  clients,
  reconnects: true,
});

const transfers = Object.entries({
  "copy-in-small": copy("in", 10),
  "copy-in-large": copy("in", MILLION),
  "copy-out-small": copy("out", 10),
  "copy-out-large": copy("out", MILLION),
  "rows-small-simple": select("simple", "narrow LIMIT 100"),
  "rows-small-extended": select("extended", "narrow LIMIT 100"),
  "rows-large-simple": select("simple", "narrow"),
  "rows-large-extended": select("extended", "narrow"),
  "rows-wide-simple": select("simple", "wide"),
  "rows-wide-extended": select("extended", "wide"),
});

export const transportLoads: Readonly<Record<string, TransportLoad>> = Object.fromEntries([
  ...transfers.map(([name, load]) => [name, { ...load, security: "scram" }]),
  ...transfers.map(([name, load]) => [`${name}-tls`, { ...load, security: "tls" }]),
  ...(["trust", "scram", "tls"] as const).flatMap((security) => [
    [`login-${security}-1`, { ...login(1), security }],
    [`login-${security}-32`, { ...login(32), security }],
  ]),
]);
