/** A light web shop workload, varied so that each view of the dashboard has data. */
import { randomInt } from "node:crypto";
import { appendFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { SqlClient, SqlError } from "../cli/sql_client.ts";
import { type DemoContext, nodeCount, portOfNode, query, run, waitFor } from "./context.ts";

const DATABASE = "shop";
const PRODUCTS = 2000;

const schema = [
  "CREATE TABLE products (id int PRIMARY KEY, name text, price int, sold int)",
  `INSERT INTO products SELECT n, 'product ' || n, 5 + n % 90, 0 FROM generate_series(1, ${PRODUCTS}) n`,
  "CREATE TABLE orders (product_id int, quantity int CHECK (quantity > 0))",
  // VOLATILE by default, which keeps its callers on the primary.
  "CREATE FUNCTION discount(price int) RETURNS int LANGUAGE sql AS 'SELECT price / 10'",
];

type Application = {
  readonly name: string;
  readonly clients: number;
  /** The mean think time after each statement. */
  readonly pauseMs: number;
  /** Runs once per session. */
  readonly setup?: string;
  readonly statements: (productId: number) => readonly string[];
};

const applications: readonly Application[] = [
  {
    name: "storefront",
    clients: 4,
    pauseMs: 60,
    statements: (id) => [
      `SELECT name, price FROM products WHERE id = ${id}`,
      `SELECT id, name FROM products WHERE name LIKE '%${id}%' LIMIT 10`,
      `SELECT name, price FROM products WHERE id = ${id + 1}`,
    ],
  },
  {
    name: "checkout",
    clients: 2,
    pauseMs: 500,
    statements: (id) => [
      `SELECT discount(price) FROM products WHERE id = ${id}`,
      "BEGIN",
      `UPDATE products SET sold = sold + 1 WHERE id = ${id}`,
      `SELECT sold FROM products WHERE id = ${id}`,
      // A quantity of 0 fails, so that there are errors to show.
      `INSERT INTO orders VALUES (${id}, ${randomInt(40)})`,
      "COMMIT",
    ],
  },
  {
    name: "reports",
    clients: 1,
    pauseMs: 1000,
    // A temporary table pins the connection.
    setup: "CREATE TEMP TABLE featured AS SELECT id FROM products WHERE price > 80",
    statements: () => [
      "SELECT sum(sold) FROM products JOIN featured USING (id)",
      "SELECT price, sum(sold) FROM products GROUP BY price ORDER BY price",
    ],
  },
];

/** Resolves once the load runs. It stops on interrupt. */
export async function startLoad(context: DemoContext): Promise<void> {
  await createDatabase(context);
  await configure(context);
  for (const application of applications) {
    for (let client = 0; client < application.clients; client++) {
      void runClient(context, application);
    }
  }
}

async function createDatabase(context: DemoContext): Promise<void> {
  const nodePorts = Array.from({ length: nodeCount }, (_, node) => portOfNode(context, node));
  const isStreaming = context.mode === "streaming_replication";
  for (const port of isStreaming ? [context.port] : nodePorts) {
    await query(context, `CREATE DATABASE ${DATABASE}`, port);
  }
  for (const port of nodePorts) {
    await waitFor(context, `database ${DATABASE} on port ${port}`, async () => {
      await query(context, "SELECT 1", port, DATABASE);
      return true;
    });
  }
  for (const port of isStreaming ? [context.port] : nodePorts) {
    await query(context, schema.join(";"), port, DATABASE);
  }
}

async function configure(context: DemoContext): Promise<void> {
  const streaming = [
    `database_pool_mode_list = '${DATABASE}:transaction'`,
    "auto_prepare = on",
    "default_pool_size = 4", // so that clients sometimes wait
    "statement_level_load_balance = on", // so few sessions could all miss a standby
  ];
  const settings = [
    "log_per_node_statement = off", // the load would flood the log
    ...(context.mode === "streaming_replication" ? streaming : []),
  ];
  const file = join(context.dir, "etc/pgpool.conf");
  appendFileSync(file, `\n${settings.join("\n")}\n`);
  await run([context.binary, "-f", file, "reload"], { quiet: true });
  await waitFor(context, "the reload", async () => {
    const { rows } = await query(context, "PGPOOL SHOW log_per_node_statement");
    return rows[0]?.[0] === "off";
  });
}

async function runClient(context: DemoContext, application: Application): Promise<void> {
  while (!context.signal.aborted) {
    // The user may stop a server or terminate the session.
    await runSession(context, application).catch(() => delay(1000));
  }
}

async function runSession(
  { port, user, signal }: DemoContext,
  { name, pauseMs, setup, statements }: Application,
): Promise<void> {
  const login = { user, database: DATABASE, applicationName: name };
  const client = await SqlClient.connect({ host: "127.0.0.1", port }, login);
  try {
    if (setup !== undefined) await client.query(setup);
    while (!signal.aborted) {
      for (const sql of statements(randomInt(1, PRODUCTS))) {
        await client.query(sql).catch(ignoreCheckViolation);
        await delay(randomInt(2 * pauseMs));
      }
    }
  } finally {
    client.close();
  }
}

function ignoreCheckViolation(error: unknown): void {
  if (!(error instanceof SqlError && error.sqlstate === "23514")) throw error;
}
