import { expect, test } from "bun:test";
import { connectionParams } from "../../../core/config/parameters/params_session.ts";
import { formatValue, parseValue } from "../../../core/config/value.ts";
import {
  checkLimitsForWorkers,
  limitShareOf,
  limitsOf,
  reloadForWorkers,
  workerCountOf,
} from "../../../core/config/workers.ts";
import { load } from "./files.ts";

const machine = { cores: 4, canPassDescriptors: true };
const countWith = (text: string, here = machine) => {
  const server = "backend_hostname0 = 'h' backend_port0 = 5432";
  return workerCountOf(load(`${server} ${text}`).config, here);
};

const rows: readonly [string, number, string | undefined][] = [
  ["", 1, undefined],
  ["workers = 3", 3, undefined],
  ["workers = auto", 4, undefined],
  ["workers = 4 num_init_children = 3", 3, "num_init_children = 3"],
  ["workers = 4 default_pool_size = 2", 4, undefined],
  ["workers = 4 default_pool_size = 2 pool_mode = transaction", 2, "default_pool_size = 2"],
  [
    "workers = 4 max_server_connections = 3 pool_mode = transaction",
    3,
    "max_server_connections = 3",
  ],
  ["workers = 2 max_server_connections = 9", 1, "pool_mode = session with max_server_connections"],
  ["workers = 2 max_db_client_connections = 9", 1, "max_db_client_connections = 9"],
  ["workers = 2 memory_cache_enabled = on", 1, "memory_cache_enabled = on"],
  ["workers = 2 read_consistency = global", 2, undefined],
  ["workers = 2 read_consistency = session", 2, undefined],
  ["workers = 2 read_consistency = strict", 2, undefined],
  ["workers = 2 read_consistency = global backend_clustering_mode = raw", 2, undefined],
  ["workers = 2 read_consistency = global backend_clustering_mode = slony", 2, undefined],
  [
    "workers = 2 disable_load_balance_on_write = dml_adaptive_global backend_clustering_mode = raw",
    2,
    undefined,
  ],
  [
    "workers = 2 memory_cache_enabled = on backend_clustering_mode = raw",
    1,
    "memory_cache_enabled = on",
  ],
  [
    "workers = 2 backend_clustering_mode = native_replication",
    1,
    "backend_clustering_mode = native_replication",
  ],
  [
    "workers = 2 disable_load_balance_on_write = dml_adaptive_global",
    1,
    "disable_load_balance_on_write = dml_adaptive_global",
  ],
];
test.each(rows)("%s: %d", (text, count, why) => {
  expect(countWith(text)).toEqual({ count, reason: why });
});

test("one process is used without descriptor passing", () => {
  const here = { ...machine, canPassDescriptors: false };
  expect(countWith("workers = 2", here).count).toBe(1);
});

test("auto is written and shown as such", () => {
  const { value } = parseValue("workers", connectionParams.workers, " Auto ");
  expect([value, formatValue(connectionParams.workers, value)]).toEqual([0, "auto"]);
});

test("the shares add up to the limit, and none is zero", () => {
  const { config } = load("");
  const parts = [0, 1, 2].map((index) => limitsOf(config, { index, count: 3 }));
  expect(parts.map(({ share }) => limitShareOf(7, share))).toEqual([3, 2, 2]);
  expect(parts.map(({ share }) => limitShareOf(0, share))).toEqual([0, 0, 0]);
  expect(parts.map(({ share }) => limitShareOf(1, share))).toEqual([1, 1, 1]);
  expect(parts.reduce((sum, part) => sum + part.max_client_conn, 0)).toBe(config.max_client_conn);
});

test.each([
  [32, 1, [16, 15]],
  [33, 1, [16, 16]],
  [4, 3, [1, 0]],
])(
  "%d slots, %d of them reserved, leave each worker as many as it gets clients",
  (places, reserved, left) => {
    const { config } = load(`num_init_children = ${places} reserved_connections = ${reserved}`);
    const own = [0, 1].map((index) => {
      const ofWorker = Math.ceil((places - index) / 2);
      return ofWorker - limitsOf(config, { index, count: 2 }).reserved_connections;
    });
    expect(own).toEqual(left);
  },
);

test("a reload does not enable single-process features with several workers", () => {
  const { config: before } = load("disable_load_balance_on_write = always");
  const reload = (text: string) => reloadForWorkers(2, load(text).config, before);
  const refused = reload(
    "disable_load_balance_on_write = dml_adaptive_global log_connections = on",
  );
  expect(refused.config).toMatchObject({
    disable_load_balance_on_write: "always",
    log_connections: true,
  });
  expect(refused.warning).toContain("dml_adaptive_global requires a restart, as 2 workers");
  expect(reload("disable_load_balance_on_write = off").warning).toBeUndefined();
  expect(reload("pool_mode = transaction default_pool_size = 1").warning).toContain(
    "default_pool_size = 1 requires a restart",
  );
});

test.each([
  ["app = pool_mode=transaction pool_size=3", 3, "pool_size = 3"],
  [
    "app = pool_mode=transaction\n[users]\nann = max_user_connections=2",
    2,
    "max_user_connections = 2",
  ],
  ["app = pool_mode=transaction max_db_client_connections=9", 1, "max_db_client_connections = 9"],
  ["app = pool_size=9", 1, "pool_mode = session with pools_file"],
])("the entry %j allows %d workers, at startup and on reload", (entries, count, reason) => {
  const files = { "/etc/pools.ini": `[databases]\n${entries}` };
  const { config } = load("workers = 4 pools_file = 'pools.ini'", files);
  expect(workerCountOf(config, machine)).toEqual({ count, reason });
  expect(() => checkLimitsForWorkers(4, config)).toThrow(`${reason} requires a restart`);
});
