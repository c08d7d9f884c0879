import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import type { Transport } from "../../../proxy/transport/conn.ts";
import { listenAddresses, openListeners } from "../../../proxy/transport/listener.ts";

const params = {
  listen_addresses: ["127.0.0.1", "::1"],
  port: 9999,
  unix_socket_directories: ["/run/a", "/run/b"],
  unix_socket_permissions: 0o770,
  num_init_children: 32,
  listen_backlog_multiplier: 2,
};

test("listens on every address and directory, TCP first", () => {
  expect(listenAddresses(params)).toEqual([
    { kind: "tcp", host: "127.0.0.1", port: 9999, backlog: 512 },
    { kind: "tcp", host: "::1", port: 9999, backlog: 512 },
    { kind: "unix", path: "/run/a/.s.PGSQL.9999", mode: 0o770, backlog: 512 },
    { kind: "unix", path: "/run/b/.s.PGSQL.9999", mode: 0o770, backlog: 512 },
  ]);
});

test("the backlog has Pgpool-II's maximum", () => {
  const [first] = listenAddresses({ ...params, num_init_children: 9000 });
  expect(first).toMatchObject({ kind: "tcp", backlog: 10_000 });
});

test("Unix sockets get the configured group", () => {
  const sockets = listenAddresses(params, 17).filter(({ kind }) => kind === "unix");
  expect(sockets).toMatchObject([{ groupId: 17 }, { groupId: 17 }]);
});

describe("an invalid Unix socket path", () => {
  const long = `/${"d".repeat(110)}`;
  const open = async (directories: readonly string[]) => {
    const opened: string[] = [];
    const output: string[] = [];
    const transport: Transport = {
      name: "node",
      listen: async (address) => {
        opened.push(address.kind === "unix" ? address.path : address.host);
        return { port: undefined, close: async () => undefined };
      },
      connect: () => Promise.reject(new Error("nobody connects")),
    };
    const log: Log = {
      enabled: () => true,
      write: (severity, message) => {
        if (severity === "WARNING") output.push(message);
      },
      as: () => log,
    };
    const addresses = listenAddresses({ ...params, unix_socket_directories: [...directories] });
    await openListeners(transport, addresses, () => undefined, log);
    return { opened, output };
  };

  test("is a warning while another one is left", async () => {
    expect(await open([long, "/run/b"])).toEqual({
      opened: ["127.0.0.1", "::1", "/run/b/.s.PGSQL.9999"],
      output: [`Unix-domain socket path "${long}/.s.PGSQL.9999" is too long (maximum 107 bytes)`],
    });
  });

  test("is fatal when none is left", async () => {
    await expect(open([long])).rejects.toThrow("could not create any Unix-domain sockets");
    expect((await open([])).opened).toEqual(["127.0.0.1", "::1"]);
  });
});
