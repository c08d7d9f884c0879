/** `pgpool move` moves the clients to another cluster by logical replication. */

import { resolve } from "node:path";
import { invalidUrl } from "../../core/config/connection_url.ts";
import { PcpFailure } from "../../pcp/client.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  usageError,
  type Values,
} from "../cli/options.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { check, copy } from "../move/copy.ts";
import { MoveFailed } from "../move/errors.ts";
import { finish } from "../move/finish.ts";
import { Job } from "../move/job.ts";
import { type Endpoint, unlessAborted } from "../move/session.ts";
import { type SwitchOptions, switchClusters } from "../move/switch.ts";
import {
  connectionFlags,
  connectPcp,
  defaultClientDeps,
  portOf,
  withCachedPassword,
} from "../pcp/connect.ts";
import { withLocalLogin } from "../pcp/local_login.ts";
import { conninfoOfUrl } from "../rejoin/find_primary.ts";

const DEFAULT_TIMEOUT_SECONDS = 30;
const STEPS = ["check", "copy", "switch", "finish"];

const flags = {
  "exclude-database": {
    arg: "NAME",
    multiple: true,
    brief: "do not move this database; may be repeated",
  },
  "ignore-definition": {
    arg: "OBJECT",
    multiple: true,
    brief: "accept that this object's definitions differ; may be repeated",
  },
  bindir: { arg: "DIRECTORY", brief: "copy: location of pg_dump and psql (default: detected)" },
  peers: { brief: "switch: also pause and reload all peers" },
  timeout: {
    short: "t",
    arg: "SECONDS",
    brief: `the longest pause or wait (default: ${DEFAULT_TIMEOUT_SECONDS})`,
  },
  ...connectionFlags,
  help: { short: "?", brief: "print this help" },
} as const;

export const moveCommand: Command<typeof flags> = defineCommand({
  name: "pgpool move",
  brief: "move the clients to another cluster by logical replication",
  usage: [`${STEPS.join("|")} [OPTION]... SOURCE_URL TARGET_URL`],
  flags,
  notes: `check   report what prevents the next step; changes nothing
copy    copy roles and schemas, and replicate all tables to the target
switch  pause pgpool, fence the source, reload pgpool and reverse the replication
finish  end the replication, after a switch or instead of one

Each URL names a primary and a superuser. Edit the server addresses of every pgpool before the
switch, which reaches pgpool as "pgpool pcp" does. To go back, restore the addresses and switch with
the URLs exchanged. After a failure or an interruption, run the command again.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, [step = "", from, to, extra], call) {
    maskProcessTitle();
    const misuse = (message: string) => usageError(moveCommand, call, message);
    if (!STEPS.includes(step))
      return misuse(`the first argument must be one of ${STEPS.join(", ")}`);
    if (from === undefined || to === undefined || extra !== undefined)
      return misuse("exactly two connection URLs are required");
    if (!/^[1-9]\d{0,4}$/.test(values.timeout ?? "1"))
      return misuse(`invalid timeout "${values.timeout}"`);
    if (portOf(values) === undefined) return misuse(`invalid port "${values.port}"`);
    const job = new Job({
      source: endpointOf("source", from),
      target: endpointOf("target", to),
      excluded: values["exclude-database"] ?? [],
      ignoredDefinitions: values["ignore-definition"] ?? [],
      timeoutSeconds: Number(values.timeout ?? DEFAULT_TIMEOUT_SECONDS),
      print: (line) => call.out(`${line}\n`),
      warn: (line) => call.err(`${line}\n`),
    });
    // A second signal ends the process at once.
    for (const name of ["SIGINT", "SIGTERM", "SIGHUP"])
      process.once(name, () => job.interrupt(new MoveFailed("interrupted")));
    const run = async () => {
      if (step === "check") return await check(job);
      if (step === "copy") return await copy(job, values.bindir && resolve(values.bindir));
      if (step === "finish") return await finish(job);
      return await switchClusters(job, {
        execute: await consoleOf(values, call),
        peers: values.peers === true,
      });
    };
    call.out(`${await run().finally(() => job.close())}\n`);
    return 0;
  },
});

function endpointOf(side: Endpoint["side"], url: string): Endpoint {
  const conninfo = conninfoOfUrl(url, process.env);
  if (conninfo.get("host")?.includes(","))
    throw invalidUrl(`the ${side} must be one host, the primary`);
  if (!conninfo.get("user")) throw invalidUrl(`no user is given for the ${side}`);
  return { side, conninfo };
}

/** Each command has its own connection, because closing it cancels a pending PAUSE. */
async function consoleOf(
  values: Values<typeof flags>,
  call: Invocation,
): Promise<SwitchOptions["execute"]> {
  const login = await withLocalLogin(values, withCachedPassword(defaultClientDeps));
  const warn = (line: string) => call.err(`${line}\n`);
  return async (command, signal = new AbortController().signal) => {
    try {
      const client = await unlessAborted(connectPcp(login.values, login.deps, { warn }), signal);
      const response = client.request({ kind: "console", argument: command });
      await unlessAborted(response, signal).finally(() => client.destroy());
    } catch (error) {
      if (!(error instanceof PcpFailure)) throw error;
      throw new MoveFailed(`${command.split(" ")[0]} failed: ${error.message}`, {
        detail: error.detail,
      });
    }
  };
}
