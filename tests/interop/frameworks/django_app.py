"""Django with ATOMIC_REQUESTS, a connection per request and a history trigger. See driver.ts."""
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": os.environ["PGDATABASE"],
            "ATOMIC_REQUESTS": True,
            "CONN_MAX_AGE": 0,
        }
    },
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    MIDDLEWARE=["__main__.history_middleware"],
    ROOT_URLCONF="__main__",
    SECRET_KEY="test",
    USE_TZ=True,
)
django.setup()

from django.core.handlers.wsgi import WSGIHandler
from django.db import connection, migrations, models, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ModelState, ProjectState
from django.http import JsonResponse
from django.test import RequestFactory
from django.urls import path


class Member(models.Model):
    tenant = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "members"


class Invoice(models.Model):
    tenant = models.TextField()
    number = models.IntegerField()
    amount = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "invoices"


def history_middleware(get_response):
    """Like django-pghistory, passes the context to the trigger in the query string of each write."""

    def middleware(request):
        def add_context(execute, sql, params, many, context):
            if sql.startswith(("INSERT", "UPDATE")):
                sql = f"SELECT set_config('history.context', %s, true); {sql}"
                params = [request.path, *params]
            return execute(sql, params, many, context)

        with connection.execute_wrapper(add_context):
            return get_response(request)

    return middleware


def query(sql, *params):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if cursor.description else None


def log_in(member):
    tenant = Member.objects.get(id=member).tenant
    query("SELECT set_config('app.tenant', %s, true)", tenant)
    return tenant


def latest():
    return list(Invoice.objects.order_by("-number").values_list("number", "amount")[:3])


def list_invoices(member, n):
    log_in(member)
    return latest()


def create(member, n):
    invoice = Invoice.objects.create(tenant=log_in(member), number=n, amount=member)
    invoice.refresh_from_db()
    return [invoice.number, invoice.amount]


def update(member, n):
    log_in(member)
    invoice = Invoice.objects.get(number=1)
    invoice.amount += n
    invoice.save(update_fields=["amount"])
    return invoice.amount


def anonymous(member, n):
    # The connection is new, so the setting must be NULL rather than ''.
    found = Member.objects.filter(id=0).first()
    return [found, latest(), query("SELECT current_setting('app.tenant', true)")]


def duplicate(member, n):
    tenant = log_in(member)
    Invoice.objects.create(tenant=tenant, number=n, amount=0)
    with transaction.atomic():
        Invoice.objects.create(tenant=tenant, number=1, amount=0)


def forbidden(member, n):
    log_in(member)
    Invoice.objects.create(tenant="other", number=n, amount=0)


def report(member, n):
    query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY")
    log_in(member)
    query("SET LOCAL search_path = reporting, public")
    [(rate,)] = query("SELECT rate FROM rates")
    return [rate * each.amount for each in Invoice.objects.order_by("number").iterator(chunk_size=5)]


def view_of(handle):
    return lambda request, member, n: JsonResponse(handle(member, n), safe=False)


views = {each.__name__: each for each in [create, update, anonymous, duplicate, forbidden, report]}
urlpatterns = [
    path(f"{name}/<int:member>/<int:n>", view_of(handle))
    for name, handle in {"list": list_invoices, **views}.items()
]
application = WSGIHandler()


def migrate(member, n):
    migration = migrations.Migration("0002_note", "shop")
    migration.operations = [
        migrations.AddField("Invoice", "note", models.TextField(null=True)),
        migrations.AddIndex("Invoice", models.Index(fields=["amount"], name="by_amount")),
    ]
    state = ProjectState()
    state.add_model(ModelState.from_model(Invoice))
    recorder = MigrationRecorder(connection)
    recorder.ensure_schema()
    with connection.schema_editor() as editor:
        migration.apply(state, editor)
        recorder.record_applied("shop", migration.name)
    # A data migration has no request, so the trigger must find no context.
    with transaction.atomic():
        log_in(1)
        Invoice.objects.filter(number=2).update(amount=0)
    return list(recorder.applied_migrations())


def respond(name, member, n):
    if name == "migrate":
        return json.dumps(migrate(member, n))
    response = application(RequestFactory().get(f"/{name}/{member}/{n}").environ, lambda *_: None)
    response.close()
    return response.content.decode()


def serve(line):
    member, name, n = line.split()
    try:
        result = respond(name, int(member), int(n))
    except Exception as error:
        code = getattr(error.__cause__, "pgcode", None)
        result = f"error {code} {str(error).splitlines()[0]}"
    finally:
        connection.close()
    os.write(1, f"{member} {result}\n".encode())


with ThreadPoolExecutor(int(os.environ["CLIENTS"])) as executor:
    for line in sys.stdin:
        executor.submit(serve, line)
