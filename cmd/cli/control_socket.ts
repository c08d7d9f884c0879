/**
 * Finds and calls the control socket, which lets commands reach a pgpool that has no configuration
 * file or PCP login. Access depends only on its directory, which is private to pgpool's user.
 */
import { lstatSync, readdirSync } from "node:fs";
import { connect } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { ConfigError, PgpoolError } from "../../core/base/errors.ts";
import { type Environment, parseOverrides } from "../../core/config/overrides.ts";

/** One line of JSON in each direction per connection. */
export type ControlRequest =
  | { readonly kind: "identify" | "describe" }
  | { readonly kind: "console"; readonly command: string };

/** The response to `identify`. */
export type Identity = {
  readonly pid: number;
  readonly port: number;
  readonly pcp: { readonly path: string; readonly user: string; readonly password: string };
};

export type LocalServer = Identity & { readonly path: string };

export const CONTROL_SUFFIX = ".control";
/** The container's entrypoint sets PGPOOL_RUN_DIR to this, but `exec` does not inherit it. */
const CONTAINER_RUN_DIR = "/run/pgpool";
const RESPONSE_TIMEOUT_MS = 10_000;

export class ControlTimeout extends PgpoolError {}

export const controlDirectory = ({ PGPOOL_RUN_DIR }: Environment): string =>
  join(PGPOOL_RUN_DIR || "/tmp", `pgpool-${process.geteuid?.()}`);

/** Does not follow links: in /tmp, another user could have created the path. */
export const isOwnedByUs = (path: string): boolean =>
  lstatSync(path, { throwIfNoEntry: false })?.uid === process.geteuid?.();

/** Includes those that killed servers left. */
export function socketsIn(directory: string): readonly string[] {
  try {
    if (!isOwnedByUs(directory)) return [];
    return readdirSync(directory)
      .map((name) => join(directory, name))
      .filter(isOwnedByUs);
  } catch {
    return []; // inaccessible, so none of this user's servers uses it
  }
}

/**
 * This user's running servers. A `port` in `set` or the environment selects among them.
 *
 * @throws ControlTimeout if the only candidate does not respond
 */
export async function listLocalServers(
  env: Environment,
  set: readonly string[] = [],
): Promise<readonly LocalServer[]> {
  const { PGPOOL_RUN_DIR } = env;
  const searched = PGPOOL_RUN_DIR ? [env] : [{ PGPOOL_RUN_DIR: CONTAINER_RUN_DIR }, env];
  const paths = searched
    .flatMap((each) => socketsIn(controlDirectory(each)))
    .filter((path) => path.endsWith(CONTROL_SUFFIX));
  const port = parseOverrides(env, set).findLast(({ name }) => name === "port")?.value;
  const results = await Promise.allSettled(
    paths.map(async (path) => ({
      ...(await callControl<Identity>(path, { kind: "identify" })),
      path,
    })),
  );
  const servers = results
    .flatMap((result) => (result.status === "fulfilled" ? [result.value] : []))
    .filter((server) => port === undefined || server.port === Number(port));
  for (const result of servers.length === 0 ? results : [])
    if (result.status === "rejected" && result.reason instanceof ControlTimeout)
      throw result.reason;
  return servers;
}

/** @throws ConfigError if there are several, since a command must not reach the wrong one */
export function onlyServer<S extends Identity>(servers: readonly S[]): S | undefined {
  if (servers.length < 2) return servers[0];
  const ports = servers.map(({ port }) => port).sort((a, b) => a - b);
  throw new ConfigError(`several pgpool instances are running, on ports ${ports.join(", ")}`, {
    hint: `Select one by setting PGPOOL_PARAMS_PORT=${ports[0]} in the environment.`,
  });
}

/** Console commands have no timeout, because PAUSE waits for transactions. */
export function callControl<Response>(path: string, request: ControlRequest): Promise<Response> {
  const socket = connect(path);
  return new Promise<Response>((resolve, reject) => {
    const fail = (reason: string) =>
      reject(new PgpoolError(`no response on control socket "${path}": ${reason}`));
    const onTimeout = () =>
      reject(new ControlTimeout(`pgpool does not respond on control socket "${path}"`));
    if (request.kind !== "console") socket.setTimeout(RESPONSE_TIMEOUT_MS, onTimeout);
    socket.on("error", ({ message }) => fail(message));
    socket.on("close", () => fail("pgpool closed the connection"));
    const lines = createInterface({ input: socket }).on("error", () => {});
    lines.once("line", (line) => {
      try {
        resolve(JSON.parse(line));
      } catch {
        fail("the response is incomplete");
      }
    });
    socket.write(`${JSON.stringify(request)}\n`);
  }).finally(() => socket.destroy());
}
