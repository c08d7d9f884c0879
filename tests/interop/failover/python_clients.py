"""Clients of psycopg 3, asyncpg and SQLAlchemy, which work for each line of the input."""

import asyncio
import datetime
import sys

import asyncpg
import psycopg
import sqlalchemy

SETTINGS = ["SET search_path = tenant, public", "SET ROLE app", "SET TIME ZONE 'Asia/Tokyo'"]
EPOCH = datetime.datetime.fromtimestamp(0, datetime.timezone.utc)


def psycopg_client():
    connection = psycopg.connect(
        autocommit=True, prepare_threshold=1, target_session_attrs="read-write"
    )
    for sql in SETTINGS:
        connection.execute(sql)
    while True:
        read = connection.execute("SELECT *, %b FROM place", [EPOCH], binary=True).fetchall()
        reported = [connection.info.parameter_status(n) for n in ("in_hot_standby", "TimeZone")]
        with connection.pipeline(), connection.transaction():
            write = connection.execute("INSERT INTO visits VALUES (%b) RETURNING *", [1])
        yield read, reported, write.fetchall()


def asyncpg_client():
    """The pool's RESET ALL ends all settings but the role. The driver looks for the enum in the catalog."""

    async def set_up(connection):
        for sql in SETTINGS:
            await connection.execute(sql)

    async def open_pool():
        return await asyncpg.create_pool(min_size=1, max_size=1, setup=set_up)

    async def work():
        async with pool.acquire() as connection:
            process_ids.add(connection.get_server_pid())
            read = await connection.fetch("SELECT *, $1::mood[] FROM place", ["glad"])
            write = await connection.fetch("INSERT INTO visits VALUES (1, $1) RETURNING *", "glad")
            return read, write, len(process_ids)

    run = asyncio.new_event_loop().run_until_complete
    pool = run(open_pool())
    process_ids = set()
    while True:
        yield run(work())


def sqlalchemy_client():
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg2://", future=True, pool_pre_ping=True, isolation_level="REPEATABLE READ"
    )
    # A connection with which the pool replaces this one would not have the settings.
    with engine.begin() as connection:
        for sql in SETTINGS:
            connection.exec_driver_sql(sql)
    while True:
        with engine.begin() as connection:
            write = "INSERT INTO visits VALUES (1) RETURNING current_user, (SELECT who FROM place)"
            rows = connection.exec_driver_sql(write).all(), connection.get_isolation_level()
        yield rows


clients = [psycopg_client(), asyncpg_client(), sqlalchemy_client()]
for _ in sys.stdin:
    for client in clients * 3:
        print(client.__name__, next(client))
    print("idle", flush=True)
