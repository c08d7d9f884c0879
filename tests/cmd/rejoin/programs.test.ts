import { expect, test } from "bun:test";
import { conninfoOfUrl } from "../../../cmd/rejoin/find_primary.ts";
import { Programs } from "../../../cmd/rejoin/programs.ts";
import type { Conninfo } from "../../../core/failover/servers/conninfo.ts";

const programs = new Programs("/bin", new AbortController().signal);
const commandLine = (conninfo: Conninfo) =>
  programs.run("echo", [], { server: { option: "--dbname", conninfo } });

test("the command line has the service name, but not the password", async () => {
  const [line] = await commandLine(conninfoOfUrl("postgres://u:secret@h?service=standby", {}));
  expect(line).toContain("service=standby");
  expect(line).not.toContain("secret");
});

test("sslpassword is rejected, from primary_conninfo or the URL", async () => {
  const message = 'connection option "sslpassword" would be visible on a command line';
  await expect(commandLine(new Map([["sslpassword", "secret"]]))).rejects.toThrow(message);
  const fromUrl = conninfoOfUrl("postgres://h?sslpassword=secret", {});
  await expect(commandLine(fromUrl)).rejects.toThrow(message);
});

test("a timeout ends a shell command whose child holds the pipes open", async () => {
  const run = programs.run("sh", ["-c", "sleep 600; true"], { isShell: true, timeoutMs: 200 });
  await expect(run).rejects.toMatchObject({ detail: "timeout expired" });
});
