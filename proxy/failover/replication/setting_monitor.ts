/** Compares the standbys' settings with the primary's, and reports differences in the log and the cluster state. */

import type { Log } from "../../../core/base/ports.ts";
import { hasPrimary, isLive, type NodeId } from "../../../core/base/state.ts";
import {
  DIFFERENCE_HINT,
  describeDifference,
  differingSettings,
  effectOfDifference,
  isResultSetting,
  type SettingDifference,
  type SettingValues,
} from "../../../core/failover/replication/result_settings.ts";
import type { Backend } from "../../server/backend.ts";
import type { Controller } from "../controller.ts";
import { FaultLog } from "./fault_log.ts";
import { querySettings } from "./setting_queries.ts";

export type SettingSample = {
  readonly values: SettingValues;
  /** How many custom settings had been requested when it was taken. */
  readonly customCount: number;
};

type Probe = { readonly node: NodeId; readonly settings?: SettingSample | undefined };

export type SettingMonitorPorts = {
  readonly controller: Controller;
  readonly log: Log;
  readonly withNode: <T>(node: NodeId, run: (backend: Backend) => Promise<T>) => Promise<T>;
};

/** Clients can invent names, and a query has at most 1664 columns. Reads of the rest use the primary. */
const CUSTOM_SETTINGS_MAX = 1000;

export class SettingMonitor {
  readonly #ports: SettingMonitorPorts;
  readonly #faults: FaultLog;
  /** The custom settings that clients read. It only grows. */
  readonly #customNames: string[] = [];
  readonly #unreadable = new Set<string>();
  readonly #differences = new Map<NodeId, readonly SettingDifference[]>();
  #comparedCount = 0;
  #running: Promise<void> = Promise.resolve();
  #next: Promise<void> | undefined;

  constructor(ports: SettingMonitorPorts) {
    this.#ports = ports;
    this.#faults = new FaultLog(ports.log);
  }

  get hasDifferences(): boolean {
    return this.#differences.values().some(({ length }) => length > 0);
  }

  /** See `EngineControl.compareSettings`. */
  addCustomSettings(names: readonly string[]): void {
    const known = this.#customNames;
    const added = [...new Set(names)].filter((name) => !known.includes(name));
    known.push(...added.slice(0, CUSTOM_SETTINGS_MAX - known.length));
    if (known.length > this.#comparedCount) void this.refresh();
  }

  async sample(backend: Backend): Promise<SettingSample> {
    const names = [...this.#customNames];
    const values = await querySettings(backend, names, this.#unreadable);
    return { values, customCount: names.length };
  }

  /** Compares now, outside the periodic check. Concurrent callers share one comparison. */
  refresh(): Promise<void> {
    this.#next ??= this.#running.then(() => {
      this.#next = undefined;
      this.#running = this.#compareAll();
      return this.#running;
    });
    return this.#next;
  }

  async #compareAll(): Promise<void> {
    const { controller, withNode } = this.#ports;
    const { state } = controller;
    const live = state.nodes.filter(isLive);
    if (state.primary === undefined || live.length < 2) return;
    const probes = live.map(async ({ id: node }) => {
      // The periodic check logs a failure.
      const sampling = withNode(node, (backend) => this.sample(backend));
      return { node, settings: await sampling.catch(() => undefined) };
    });
    this.update(await Promise.all(probes), controller.state.primary);
  }

  /** A node without a sample keeps its last result. */
  update(probes: readonly Probe[], primary: NodeId | undefined): void {
    const { controller } = this.#ports;
    const expected = probes.find(({ node }) => node === primary)?.settings;
    if (expected === undefined || !hasPrimary(controller.state)) return;
    const count = Math.min(...probes.flatMap(({ settings }) => settings?.customCount ?? []));
    // A later comparison has overtaken this one.
    if (count < this.#comparedCount) return;
    this.#comparedCount = count;
    const names = this.#customNames.slice(0, count).filter((name) => !this.#unreadable.has(name));
    for (const { node, settings } of probes) {
      if (settings === undefined) continue;
      const found = differingSettings(settings.values, expected.values, names);
      this.#differences.set(node, found);
      const differing = found.map(({ name }) => name);
      const differingSetting = differing.find(isResultSetting);
      const custom = differing.filter((name) => !isResultSetting(name));
      const last = controller.state.nodes[node]?.differingCustomSettings ?? [];
      controller.report(node, {
        differingSetting,
        ...(custom.join() !== last.join() && { differingCustomSettings: custom }),
      });
    }
    controller.setComparedSettings(names);
    this.#logDifferences();
  }

  #logDifferences(): void {
    const { nodes } = this.#ports.controller.state;
    for (const { id, status } of nodes) if (status === "unused") this.#differences.delete(id);
    const faults = [...this.#differences].flatMap(([node, differences]) =>
      differences.map((difference) => ({
        message: describeDifference(`node ${node}`, difference),
        detail: effectOfDifference(difference),
        hint: DIFFERENCE_HINT,
        afterMs: 0,
      })),
    );
    this.#faults.update(faults, performance.now());
  }
}
