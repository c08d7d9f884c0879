"""SQLAlchemy's asyncio ORM on asyncpg, which sets the tenant when a transaction begins. See driver.ts."""
import asyncio
import json
import os
import sys

from sqlalchemy import Column, Index, Integer, Text, event, func, inspect, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, declarative_base

Base = declarative_base()


class Member(Base):
    __tablename__ = "members"
    id = Column(Integer, primary_key=True)
    tenant = Column(Text)


class Invoice(Base):
    __tablename__ = "invoices"
    id = Column(Integer, primary_key=True)
    tenant = Column(Text)
    number = Column(Integer)
    amount = Column(Integer)


engine = create_async_engine("postgresql+asyncpg://", pool_size=int(os.environ["CLIENTS"]), pool_pre_ping=True)


@event.listens_for(Session, "after_begin")
def set_tenant(session, transaction, connection):
    if "tenant" in session.info and not transaction.nested:
        connection.execute(select(func.set_config("app.tenant", session.info["tenant"], True)))


async def log_in(session, member):
    tenant = (await session.get(Member, member)).tenant
    await session.rollback()
    session.sync_session.info["tenant"] = tenant
    return tenant


async def latest(session):
    invoices = await session.scalars(select(Invoice).order_by(Invoice.number.desc()).limit(3))
    return [[each.number, each.amount] for each in invoices]


async def list_invoices(session, member, n):
    await log_in(session, member)
    return await latest(session)


async def create(session, member, n):
    invoice = Invoice(tenant=await log_in(session, member), number=n, amount=member)
    session.add(invoice)
    await session.commit()
    await session.refresh(invoice)
    return [invoice.number, invoice.amount]


async def update(session, member, n):
    await log_in(session, member)
    invoice = await session.scalar(select(Invoice).filter_by(number=1).with_for_update())
    invoice.amount += n
    await session.commit()
    await session.refresh(invoice)
    return invoice.amount


async def anonymous(session, member, n):
    return [await session.get(Member, 0), await latest(session)]


async def duplicate(session, member, n):
    tenant = await log_in(session, member)
    session.add(Invoice(tenant=tenant, number=n, amount=0))
    async with session.begin_nested():
        session.add(Invoice(tenant=tenant, number=1, amount=0))


async def forbidden(session, member, n):
    await log_in(session, member)
    session.add(Invoice(tenant="other", number=n, amount=0))
    await session.commit()


async def report(session, member, n):
    await log_in(session, member)
    await session.connection(execution_options={"isolation_level": "REPEATABLE READ", "postgresql_readonly": True})
    count = await session.scalar(select(func.count(Invoice.id)))
    await session.execute(text("SET LOCAL search_path = reporting, public"))
    await session.execute(select(func.pg_advisory_xact_lock_shared(member)))
    rate = await session.scalar(text("SELECT rate FROM rates"))
    amounts = await session.stream_scalars(select(Invoice.amount).order_by(Invoice.number))
    return [count, [rate * amount async for amount in amounts]]


async def migrate(session, member, n):
    async with engine.begin() as connection:
        await connection.execute(text("ALTER TABLE invoices ADD COLUMN note text"))
        await connection.run_sync(Index("by_amount", Invoice.amount).create)
    async with engine.connect() as connection:
        columns = await connection.run_sync(lambda sync: inspect(sync).get_columns("invoices"))
        return [column["name"] for column in columns]


handlers = {each.__name__: each for each in [create, update, anonymous, duplicate, forbidden, report, migrate]}
handlers["list"] = list_invoices


async def serve(line):
    member, name, n = line.split()
    try:
        async with AsyncSession(engine) as session:
            result = json.dumps(await handlers[name](session, int(member), int(n)))
    except Exception as error:
        code = getattr(getattr(error, "orig", error), "sqlstate", None)
        result = f"error {code} {str(error).splitlines()[0]}"
    print(member, result, flush=True)


async def main():
    async with asyncio.TaskGroup() as requests:
        while line := await asyncio.to_thread(sys.stdin.readline):
            requests.create_task(serve(line))


asyncio.run(main())
