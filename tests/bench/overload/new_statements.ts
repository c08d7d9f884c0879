/** Statement texts that never repeat, which fill every cache and then keep evicting its entries. */
import { bind, closeStatement, execute, parse, sync } from "../../cluster/harness/messages.ts";
import { gatherResult } from "../../cluster/harness/raw_client.ts";
import { cString, frame } from "../../cluster/harness/raw_peer.ts";
import { rssMb } from "../measure.ts";
import { inParallel, type Load, scaled } from "./load.ts";

const CLIENT_COUNT = 20;
const STATEMENTS_PER_CLIENT = 3000;
const BYTES_MIN = 200;
const BYTES_MAX = 2000;
const COLUMNS = ["aid", "bid", "abalance", "filler"];

/** Appends items until the list has at least `size` characters. */
function listOf(size: number, item: (index: number) => string): string {
  let list = item(0);
  for (let index = 1; list.length < size; index++) list += `, ${item(index)}`;
  return list;
}

/** Each returns the start of a query of about `size` bytes that is unique to `n`. */
const shapes: readonly ((n: number, size: number) => string)[] = [
  (n, size) => {
    const list = listOf(size, (index) => `t${n}.abalance AS t${n}_${index}`);
    return `SELECT ${list} FROM pgbench_accounts t${n}`;
  },
  (n, size) => {
    const digits = n.toString(COLUMNS.length).padStart(10, "0");
    const list = listOf(size, (index) => `pgbench_accounts.${COLUMNS[Number(digits[index] ?? 0)]}`);
    return `SELECT ${list} FROM pgbench_accounts`;
  },
  (n, size) => `/* ${`trace ${n} `.padEnd(size, "x")} */ SELECT abalance FROM pgbench_accounts`,
];

const run = (name: string, select: string): Buffer[] => [
  parse(name, `${select} WHERE aid = $1`),
  bind(name, [1]),
  execute(),
];

const protocols: readonly ((select: string, n: number) => Buffer[])[] = [
  (select) => [frame("Q", cString(`${select} WHERE aid = 1`))],
  (select) => [...run("", select), sync],
  (select, n) => [...run(`s${n}`, select), closeStatement(`s${n}`), sync],
];

/** Cycles through every combination of shape and protocol. */
function requestOf(n: number): Buffer[] {
  const shape = shapes[n % shapes.length];
  const protocol = protocols[Math.floor(n / shapes.length) % protocols.length];
  if (shape === undefined || protocol === undefined) throw new RangeError(`no request ${n}`);
  return protocol(shape(n, BYTES_MIN + ((n * 7919) % (BYTES_MAX - BYTES_MIN))), n);
}

export const newStatements: Load = async ({ scale, pid }, clients) => {
  const all = await inParallel(CLIENT_COUNT, () => clients.login());
  const total = scaled(CLIENT_COUNT * STATEMENTS_PER_CLIENT, scale);
  const startedAt = performance.now();
  let sent = 0;
  await Promise.all(
    all.map(async (client) => {
      while (sent < total) {
        client.send(...requestOf(sent++));
        const [error] = gatherResult(await client.until("Z")).errors;
        if (error !== undefined) throw new Error(error.M);
      }
    }),
  );
  const seconds = (performance.now() - startedAt) / 1000;
  const figures = { "Statements per second": total / seconds, "RSS at the end, MB": rssMb(pid) };
  for (const client of all) clients.close(client);
  return figures;
};
