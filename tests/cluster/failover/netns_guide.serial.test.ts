/** Follows docs/high_availability.md on three hosts, with a client that writes throughout the failover. */
import { expect, test } from "bun:test";
import { pages } from "../../docs/manual.ts";
import { DebianHosts } from "../harness/debian_hosts.ts";
import { eventually, pause, RawClient, Scope, testNeeding } from "../harness/harness.ts";

const guideTest = await testNeeding("dist/pgpool", "Debian's PostgreSQL 15", "network namespaces");

type Block = { readonly hosts: readonly number[]; readonly commands: readonly string[] };

const guide = pages.find(({ path }) => path === "docs/high_availability.md");
const examples = guide?.examples ?? [];
/** The first line of each block names its hosts. A here-document is one edit. */
const blocks = examples
  .filter(({ language }) => language === "sh")
  .map(({ text }): Block => {
    const [heading = "", ...commands] =
      text.replaceAll("\\\n", "").match(/.*<<'END'\n[\s\S]*?\nEND|.+/g) ?? [];
    if (!heading.startsWith("# On db")) throw new Error(`no hosts are named in: ${text}`);
    return { hosts: heading.match(/\d/g)?.map(Number) ?? [], commands };
  });
const setup = blocks.slice(0, -3);
const [commit, powerOff, verify] = blocks.slice(-3) as [Block, Block, Block];
const readyLine = examples.find(({ language }) => language === "text")?.text.trim() ?? "missing";

const login = { user: "postgres", password: "secret", database: "postgres" };

/** Inserts increasing IDs until it is stopped, and reconnects after an error. */
function startWriter(host: string) {
  const acknowledged: number[] = [];
  let isStopped = false;
  let nextId = 100;
  const write = async (client: RawClient) => {
    while (!isStopped) {
      const id = nextId++;
      await client.rows(`INSERT INTO orders VALUES (${id})`);
      acknowledged.push(id);
      await pause(5);
    }
  };
  const done = (async () => {
    while (!isStopped)
      await RawClient.session({ host, port: 9999 }, login, write).catch(() => pause(100));
  })();
  const stop = async () => {
    isStopped = true;
    await done;
  };
  return { acknowledged, stop };
}

test("the setup has as many commands as the guide says, and at most 20", () => {
  const commands = setup.flatMap(({ hosts, commands }) => hosts.flatMap(() => commands));
  expect(commands.length).toBeLessThanOrEqual(20);
  expect(guide?.lines.map(({ text }) => text).join()).toContain(`in ${commands.length} commands`);
  expect(commands.filter((command) => /^.*(&&|;)/.test(command))).toEqual([]);
});

guideTest("the cluster loses no acknowledged write with the primary's host", async () => {
  await using scope = new Scope();
  const hosts = await DebianHosts.create(scope, 3);
  const logs = () => [0, 1, 2].map((index) => `db${index}:\n${hosts.pgpoolLog(index)}`).join("\n");
  const runOn = async (host: number, commands: readonly string[]) => {
    const script = commands.join("\n");
    const { code, stdout, stderr } = await hosts.run(host, script);
    if (code !== 0) throw new Error(`on db${host}: ${script}\n${stdout}${stderr}\n${logs()}`);
    return stdout;
  };
  const run = async (block: Block) =>
    (await Promise.all(block.hosts.map((host) => runOn(host, block.commands)))).join("");
  for (const block of setup) await run(block);
  await eventually(logs, (text) => text.includes(readyLine), { what: readyLine });
  await run(commit);

  const survivor = { host: hosts.network.host(2).address, port: 9999 };
  const { acknowledged, stop } = startWriter(survivor.host);
  scope.defer(stop);
  const untilWritten = async () => {
    const count = acknowledged.length + 20;
    await eventually(logs, () => acknowledged.length >= count, {
      what: "writes",
      deadlineMs: 60_000,
    });
  };
  await untilWritten();
  expect(powerOff).toEqual({ hosts: [0], commands: [expect.stringContaining("poweroff")] });
  await hosts.powerOff(0);
  await untilWritten();
  await stop();

  const output = await run(verify);
  expect(output).toMatch(/^ +1$[\s\S]*^ +2$/m);
  expect(output).toMatch(/db0:5432 .*down/);
  expect(output).toMatch(/db[12]:5432 .*up .*primary/);
  const rows = await RawClient.session(survivor, login, (client) => client.rows("TABLE orders"));
  const stored = new Set(rows.map(({ id }) => Number(id)));
  expect(acknowledged.filter((id) => !stored.has(id))).toEqual([]);
});
