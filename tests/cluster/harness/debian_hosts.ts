/**
 * Debian hosts db0, db1, … for the commands of a guide. Each has a network namespace, and its own
 * directories through bind mounts in a private mount namespace. The scripts in debian_commands/
 * stand in for apt, ssh and systemctl.
 */
import { cpSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { ip } from "../../../cmd/demo/network.ts";
import {
  type CommandResult,
  eventually,
  mustRun,
  repositoryRoot,
  runCommand,
  type Scope,
} from "./machine.ts";
import { TestNetwork } from "./netns.ts";

const PGPOOL_ACCOUNT = "pgpool:x:64999:64999::/var/lib/pgpool:/usr/sbin/nologin\n";

export class DebianHosts {
  readonly network: TestNetwork;
  readonly #dir: string;

  private constructor(network: TestNetwork, dir: string) {
    this.network = network;
    this.#dir = dir;
  }

  static async create(scope: Scope, count: number): Promise<DebianHosts> {
    const { dir } = scope;
    const hosts = new DebianHosts(await TestNetwork.create(scope, count), dir);
    cpSync(join(import.meta.dirname, "debian_commands"), join(dir, "bin"), { recursive: true });
    cpSync(join(repositoryRoot, "samples/pgpool.service"), join(dir, "pgpool.service"));
    await mustRun([
      join(repositoryRoot, "dist/pgpool"),
      "install",
      "--prefix",
      join(dir, "pgpool"),
    ]);
    const names = hosts.network.hosts.map(({ index, address }) => `${address} db${index}\n`);
    writeFileSync(join(dir, "hosts"), `127.0.0.1 localhost\n${names.join("")}`);
    writeFileSync(join(dir, "passwd"), PGPOOL_ACCOUNT + readFileSync("/etc/passwd", "utf8"));
    for (const { index, namespace } of hosts.network.hosts) {
      mkdirSync(join(dir, `db${index}`));
      writeFileSync(join(dir, `db${index}/namespace`), namespace);
      scope.defer(() => hosts.powerOff(index));
    }
    return hosts;
  }

  /** Runs a shell command as root. */
  run(index: number, command: string): Promise<CommandResult> {
    return runCommand([join(this.#dir, "bin/ssh"), `db${index}`, command]);
  }

  pgpoolLog(index: number): string {
    return readFileSync(join(this.#dir, `db${index}/pgpool.log`), { encoding: "utf8", flag: "a+" });
  }

  /** The link is cut first, so that no peer sees a connection close. */
  async powerOff(index: number): Promise<void> {
    await this.network.isolate(index);
    const killAll = async () => {
      const pids = (await ip("netns", "pids", this.network.host(index).namespace)).match(/\d+/g);
      if (pids !== null) await runCommand(["sh", "-c", `kill -KILL ${pids.join(" ")}`]);
      return pids === null;
    };
    await eventually(killAll, Boolean, { what: `the processes of db${index} to exit` });
  }
}
