/**
 * lobj_lock_table: gives a large object created by libpq's lo_creat the same OID on all nodes. The
 * function OIDs are looked up once per database (`functionIdsSql`). A replicated FunctionCall then
 * runs `lockSql` and `nextOidSql` on the main node and sends `createWithOid` to all nodes. If a
 * step fails or the OID is invalid, the original message is sent.
 */

import { encodeFrontend, type FrontendMessage } from "../../wire/frontend.ts";

type FunctionCall = Extract<FrontendMessage, { readonly kind: "FunctionCall" }>;

/** Returns the OIDs of lo_creat and lo_create. */
export const functionIdsSql =
  "SELECT 'pg_catalog.lo_creat(integer)'::pg_catalog.regprocedure::pg_catalog.oid, " +
  "'pg_catalog.lo_create(oid)'::pg_catalog.regprocedure::pg_catalog.oid";

/** `table` is the value of lobj_lock_table, used verbatim. */
export const lockSql = (table: string): string => `LOCK TABLE ${table} IN SHARE ROW EXCLUSIVE MODE`;

/** pg_largeobject_metadata includes empty objects, whose OIDs Pgpool-II would reuse. */
export const nextOidSql =
  "SELECT COALESCE(pg_catalog.max(oid)::pg_catalog.int8, 0) OPERATOR(pg_catalog.+) 1 " +
  "FROM pg_catalog.pg_largeobject_metadata";

const OID_MAX = 0xffff_ffff;

/** Replaces the client's lo_creat with lo_create(oid); undefined for an invalid OID. */
export function createWithOid(
  call: FunctionCall,
  loCreate: number,
  value: string | null,
): Uint8Array | undefined {
  const oid = Number(value);
  if (!Number.isInteger(oid) || oid <= 0 || oid > OID_MAX) return undefined;
  const argument = new Uint8Array(4);
  new DataView(argument.buffer).setUint32(0, oid);
  return encodeFrontend({
    kind: "FunctionCall",
    functionId: loCreate,
    argumentFormats: [1],
    arguments: [argument],
    resultFormat: call.resultFormat,
  });
}
