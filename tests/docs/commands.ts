/** The shell commands in the manual, and the tests that run them. */
import { type Found, pages } from "./manual.ts";

/** One entry per command line, without comments. */
export const commands: readonly Found[] = pages
  .flatMap(({ examples }) => examples)
  .filter(({ language }) => language === "sh")
  .flatMap(({ page, line, text }) => {
    const whole = text
      .replace(/\\\n\s*/g, " ")
      .replace(/<<'(\w+)'\n.*?\n\1$/gms, (it) => it.replaceAll("\n", " "))
      .replace(/'[^']*'/g, (it) => it.replace(/\n\s*/g, " "));
    return whole
      .split("\n")
      .map((command) => ({ page, line, text: command.replace(/(^|\s+)# .*$/, "") }))
      .filter((command) => command.text !== "");
  });

/**
 * The commands that `readme.test.ts` does not run, with the test that runs them or the reason why none can.
 */
export const elsewhere: readonly (readonly [RegExp, string])[] = [
  [/npm run demo/, "tests/cluster/operations/demo.test.ts"],
  [/^npm install --global \.\//, "tests/interop/packages.test.ts"],
  [/^npm install --global --install-links git/, "it needs a repository on a server"],
  [/^npm install|^npm run build$/, "every test of dist/pgpool depends on them"],
  [/^npm (run (ok|cluster|interop|fuzz|test:all)|test)$/, "these run the tests"],
  [/^(\w+=\S+ )+(npm run cluster|npx bun test|\.ci\/run)/, "these run the tests"],
  [/^npm run bench/, "it takes minutes; tests/bench/table.test.ts reads its results"],
  [/^docker build/, "tests/cluster/operations/container_image.test.ts"],
  [/^podman build|^debootstrap|^tar --create/, "tests/cluster/operations/container_image.test.ts"],
  [/^tests\/cluster\/postgres_image /, "tests/cluster/operations/containers.test.ts"],
  [/pg_enc .*-p$|pgpool md5 -p/, "tests/cmd/commands/password.test.ts"], // they need a terminal
  [/^pgpool pcp recovery_node /, "tests/cluster/failover/recovery.test.ts"],
  [/^pgpool init --failover /, "tests/cluster/operations/init_failover.test.ts"],
  [/^pgpool pcp promote_node --force /, "tests/cluster/failover/promotion_safety.test.ts"],
  [/^pgpool pcp promote_node -s /, "tests/cluster/failover/switchover.test.ts"],
  [/^pgpool pcp block_statement /, "tests/cluster/operations/statement_blocks.test.ts"],
  [/^pgpool rejoin /, "tests/cluster/failover/rejoin.test.ts"],
  [/^npm run faults/, "tests/cluster/failover/netns_faults.serial.test.ts"],
  [/^pgpool upgrade$/, "tests/cluster/operations/upgrade.test.ts"],
  [/^pgpool (pcp watchdog_info|watchdog info)/, "tests/cluster/watchdog/watchdog.test.ts"],
  [/ pgbouncer$/, "tests/cluster/operations/console.test.ts"],
  [/^pgpool serve -f \S*pgbouncer\.ini$/, "tests/interop/pgbouncer.test.ts"],
  [/^pgpool check -f \S*pgbouncer\.ini$/, "tests/cluster/operations/pgbouncer_mode.test.ts"],
  [/^(helm|kubectl) /, "tests/cluster/operations/helm.test.ts"],
  [/^etcdctl /, "tests/cluster/watchdog/etcd_secure.test.ts"],
  [/^(apt-get|systemctl|patronictl|ssh|sudo) /, "they change the machine, or need several"],
  // These need the hosts of the example.
  [/^export PGHOST=pgpool1|^psql -c |^psql -h db1 /, "tests/cluster/failover/patroni.test.ts"],
];

/** Pages that have their own test. */
const guides = new Map([
  ["docs/production.md", "tests/cluster/operations/production_guide.test.ts"],
  ["docs/high_availability.md", "tests/cluster/failover/netns_guide.serial.test.ts"],
  ["docs/moving.md", "tests/cluster/operations/cluster_move.test.ts"],
]);

/** Why a command is not run by `readme.test.ts`; undefined when it is. */
export const reasonOf = ({ page, text }: Found): string | undefined =>
  guides.get(page) ?? elsewhere.find(([pattern]) => pattern.test(text))?.[1];
