/** Installed extensions cost ordinary statements nothing, and neither do the ordinary functions of PostGIS. */
import { expect } from "bun:test";
import {
  defaultChecks,
  eventually,
  type Postgres,
  RawClient,
  testNeeding,
  withCluster,
} from "../harness/harness.ts";

const test = await testNeeding(
  "dist/pgpool",
  "postgresql-15-postgis-3",
  "postgresql-15-partman",
  "postgresql-15-cron",
);

const extensions = `CREATE EXTENSION postgis; CREATE EXTENSION postgis_topology; CREATE EXTENSION postgis_raster;
  CREATE EXTENSION pg_cron; CREATE SCHEMA partman; CREATE EXTENSION pg_partman SCHEMA partman;
  CREATE TABLE events (at timestamptz NOT NULL DEFAULT now()) PARTITION BY RANGE (at);
  SELECT partman.create_parent('public.events', 'at', 'native', 'daily')`;

const schema = `CREATE ROLE app LOGIN;
  CREATE TABLE people (id int PRIMARY KEY, visits int, changed timestamptz, address inet);
  CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
    NEW.changed := now(); NEW.address := coalesce(NEW.address, '0.0.0.0'); INSERT INTO events DEFAULT VALUES; RETURN NEW; END$$;
  CREATE TRIGGER stamp BEFORE UPDATE ON people FOR EACH ROW EXECUTE FUNCTION stamp();
  CREATE FUNCTION my_team() RETURNS text LANGUAGE sql STABLE AS $$SELECT coalesce(current_setting('app.team', true), '')$$;
  CREATE TABLE files (team text); CREATE POLICY own_rows ON files USING (team = my_team());
  ALTER TABLE files ENABLE ROW LEVEL SECURITY;
  CREATE PROCEDURE visit(who int) LANGUAGE sql AS $$UPDATE people SET visits = visits + 1 WHERE id = who$$;
  CREATE FUNCTION count_of(name) RETURNS SETOF int8 LANGUAGE plpgsql STABLE AS
    $$BEGIN RETURN QUERY EXECUTE format('SELECT count(*)::int8 FROM %I', $1); END$$;
  CREATE TABLE places (location geometry(Point, 4326), area geometry);
  CREATE FUNCTION surround() RETURNS trigger LANGUAGE plpgsql AS
    $$BEGIN NEW.area := ST_Buffer(ST_Transform(NEW.location, 3857), 10)::geometry(Polygon); RETURN NEW; END$$;
  CREATE TRIGGER surround BEFORE INSERT ON places FOR EACH ROW EXECUTE FUNCTION surround();
  CREATE VIEW outline AS SELECT ST_Collect(location) FROM places;
  CREATE FUNCTION near(geometry) RETURNS SETOF places LANGUAGE sql STABLE AS
    $$SELECT * FROM places WHERE ST_DWithin(location::geography, $1::geography, 100) AND ST_SRID($1) = 4326$$;
  INSERT INTO people VALUES (1, 0); INSERT INTO places VALUES ('SRID=4326;POINT(1 2)');
  GRANT ALL ON ALL TABLES IN SCHEMA public TO app`;

const point = "ST_SetSRID(ST_MakePoint(1, 2), 4326)";

const reads = [
  "SELECT * FROM people WHERE id = 1",
  "SELECT count(*) FROM files",
  "SELECT count(*) FROM events",
  "SELECT my_team()",
  "SELECT * FROM outline",
  "SELECT * FROM geometry_columns",
  `SELECT * FROM near(${point})`,
  `SELECT * FROM places WHERE area && ${point} ORDER BY location <-> ${point}`,
  ...[
    "ST_Transform(location, 3857), ST_Transform(location, '+proj=longlat'), ST_SRID(location)",
    `ST_DWithin(location, ${point}, 1), ST_Distance(location::geography, ${point}::geography)`,
    "ST_AsGeoJSON(location), ST_AsGeoJSON(p.*), ST_AsText(location), ST_AsEWKB(location), ST_X(location)",
    "ST_Buffer(location, 1), ST_Simplify(area, 1), ST_Intersection(area, area), ST_Intersects(area, area)",
    "GeometryType(area), ST_GeometryType(area), ST_Area(area), ST_Centroid(area), ST_GeneratePoints(area, 1)",
    "ST_Union(area), ST_Collect(area), ST_Extent(area), ST_MakeLine(location), ST_AsMVT(p)",
    "ST_ClusterKMeans(location, 1) OVER (), ST_ClusterDBSCAN(location, 1, 1) OVER ()",
  ].map((columns) => `SELECT ${columns} FROM places AS p`),
];

const others = [
  "UPDATE people SET visits = visits + 1",
  "INSERT INTO files VALUES ('')",
  "INSERT INTO events DEFAULT VALUES",
  `INSERT INTO places VALUES (${point})`,
  "CALL visit(1)",
  "SELECT count_of('people')",
];

const options = {
  standbys: 1,
  postgres: {
    settings: {
      log_statement: "all",
      shared_preload_libraries: "pg_cron",
      "cron.database_name": "test",
    },
  },
  pgpool: {
    startLater: true,
    config: {
      ...defaultChecks,
      pool_mode: "transaction",
      default_pool_size: 1,
      backend_weight0: 0,
    },
  },
};

test("ordinary statements beside PostGIS, pg_partman and pg_cron need no isolation work", () =>
  withCluster(options, async ({ primary, standbys, pgpool }) => {
    const standby = standbys[0] as Postgres;
    await primary.sql(`${extensions}; ${schema}`);
    await standby.catchUpWith(primary);
    await pgpool.start();
    await pgpool.untilServing();
    const session = (body: (client: RawClient) => Promise<void>) =>
      RawClient.session(pgpool.tcp, { user: "app", database: "test" }, body);

    await session((a) =>
      session(async (b) => {
        // Plans cross clients and format settings, unless stored code forbids it.
        await a.rows("SET DateStyle = 'ISO, DMY'");
        const totals = async () => {
          await a.rows("SELECT 1"); // waits for the last probe
          const [{ inspections, probes, plan_discards } = {}] = await a.rows("SHOW pool_isolation");
          return JSON.stringify({ inspections, probes, plan_discards });
        };
        const causesWork = async (sql: string) => {
          const before = await totals();
          for (const client of [a, b, a]) await client.rows(sql);
          return (await totals()) !== before;
        };
        // Work is expected until both servers are scanned.
        for (const sql of [reads[0], others[0]] as string[])
          await eventually(
            () => causesWork(sql),
            (found) => !found,
          );

        // A custom setting is read on the primary until the servers' values are compared.
        await eventually(async () => {
          await a.rows("SELECT my_team() AS compared");
          return standby.log().includes("AS compared");
        });

        const from = standby.log().length;
        const costly: string[] = [];
        for (const sql of [...reads, ...others]) if (await causesWork(sql)) costly.push(sql);
        expect(costly).toEqual([]);
        const onStandby = standby.log().slice(from);
        expect(reads.filter((sql) => !onStandby.includes(sql))).toEqual([]);
      }),
    );
  }));
