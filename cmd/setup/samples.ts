/** The sample files that `pgpool install` writes into etc/, by their names there. */
import { sampleText } from "../../core/config/sample.ts";
import { pcpConfSample, poolHbaConfSample } from "../../core/config/samples.ts";
import { sampleScripts } from "./sample_scripts.ts";

export const sampleFiles = () => ({
  "pgpool.conf.sample": sampleText(),
  "pcp.conf.sample": pcpConfSample,
  "pool_hba.conf.sample": poolHbaConfSample,
});

/** Executable, as `failover.sh.sample`. */
export const scriptSamples = (): Readonly<Record<string, string>> =>
  Object.fromEntries(Object.entries(sampleScripts).map(([name, text]) => [`${name}.sample`, text]));

export type SampleName = keyof ReturnType<typeof sampleFiles>;
