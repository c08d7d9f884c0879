/** The JSON form of `BackendStatus` in etcd and in the upgrade handover. */
import { z } from "zod";

const detachedPrimary = z.object({ node: z.int(), byOperator: z.boolean() });

export const backendStatusSchema = z.object({
  statuses: z.array(z.int()).readonly(),
  primary: z.int(),
  rejoinable: z.array(z.int()).readonly().exactOptional(),
  retired: z.array(z.int()).readonly().exactOptional(),
  detached: detachedPrimary.exactOptional(),
  unreplaced: detachedPrimary.exactOptional(),
});
