import { expect, test } from "bun:test";
import { examineConfig, loadConfig, toMessage } from "../../../core/config/load.ts";
import { parseOverrides } from "../../../core/config/overrides.ts";
import { reloadConfig } from "../../../core/config/reload.ts";

const source = (text: string, env = {}, ...options: string[]) => ({
  file: "/pgpool.conf",
  readFile: (path: string) => (path === "/pgpool.conf" ? text : undefined),
  osHostname: "",
  overrides: parseOverrides(env, options),
});

test("-c overrides the environment, which overrides the file, also after a reload", () => {
  const env = { PGPOOL_PARAMS_MIN_POOL_SIZE: "2", PGPOOL_PARAMS_MAX_CLIENT_CONN: "2" };
  const given = source("min_pool_size = 1\nmax_client_conn = 1", env, "max-client-conn=3");
  const loaded = loadConfig(given);
  for (const { config } of [loaded, reloadConfig(loaded, given, () => false)]) {
    expect(config).toMatchObject({ min_pool_size: 2, max_client_conn: 3 });
  }
});

test("a host gets port 5432 unless one is set", () => {
  const given = source("backend_port0 = 6000", {}, "backend_hostname0=a", "backend_hostname1=b");
  expect(loadConfig(given).config.backends.map(({ port }) => port)).toEqual([6000, 5432]);
});

test("an error names the variable or option", () => {
  const { configErrors } = examineConfig(source("", { PGPOOL_PARAMS_PROT: "1" }, "port=x"));
  expect(configErrors.map((error) => toMessage("ERROR", error))).toMatchObject([
    { context: "environment variable PGPOOL_PARAMS_PROT", hint: 'Perhaps you meant "port".' },
    { context: "command-line option -c port" },
  ]);
  expect(() => source("", {}, "port")).toThrow("name=value");
});
