"""The two projects of the tutorial on deployments, as git repositories."""

from pathlib import Path

from tests.support.fleet.package_index import git, write

DJANGO = {
    ".gitignore": "staticfiles/\n",
    "requirements.txt": """
Django==5.2.7
dj-database-url==3.0.1
gunicorn==23.0.0
psycopg[binary]==3.2.10
whitenoise==6.11.0
""",
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
execute_from_command_line(sys.argv)
""",
    "shop/__init__.py": "VERSION = '0'",
    "shop/static/site.css": "body { margin: 0 }",
    "shop/settings.py": """
from pathlib import Path
import dj_database_url
SECRET_KEY = "unused"
ALLOWED_HOSTS = ["localhost"]
INSTALLED_APPS = ["django.contrib.staticfiles", "shop"]
MIDDLEWARE = ["whitenoise.middleware.WhiteNoiseMiddleware", "django.middleware.common.CommonMiddleware"]
ROOT_URLCONF = "shop.urls"
DATABASES = {"default": dj_database_url.config(conn_max_age=60)}
STATIC_URL = "static/"
STATIC_ROOT = Path(__file__).parents[1] / "staticfiles"
""",
    "shop/wsgi.py": """
import os
from django.core.wsgi import get_wsgi_application
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
application = get_wsgi_application()
""",
    "shop/urls.py": """
from django.db import connection
from django.http import JsonResponse
from django.urls import path
from shop import VERSION

def order(request):
    with connection.cursor() as cursor:
        cursor.execute("insert into orders default values")
    return up(request)

def up(request):
    with connection.cursor() as cursor:
        cursor.execute("select session_user, (select done_by from orders where done_by > '' order by id desc limit 1)")
        user, worker = cursor.fetchone()
    return JsonResponse({"web": VERSION, "worker": worker, "user": user})

urlpatterns = [path("up", up), path("order", order)]
""",
    "shop/management/commands/worker.py": """
import signal, time
from django.core.management import BaseCommand
from django.db import connection
from shop import VERSION

class Command(BaseCommand):
    def handle(self, *args, **options):
        stopping = []
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
        while not stopping:
            with connection.cursor() as cursor:
                cursor.execute("update orders set done_by = %s where done_by is null", [VERSION])
            time.sleep(0.5)
""",
    "shop/migrations/__init__.py": "",
}
FASTAPI = {
    "pyproject.toml": """
[project]
name = "api"
version = "1.0"
requires-python = ">=3.11"
dependencies = ["fastapi", "uvicorn"]

[dependency-groups]
dev = ["iniconfig"]

[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"
""",
    "src/api/version.py": "VERSION = '0'",
    "src/api/__init__.py": """
from fastapi import FastAPI
from api.version import VERSION

app = FastAPI()

@app.get("/up")
async def up():
    return VERSION
""",
}


def migration(number: int, sql: str) -> dict[str, str]:
    """The file of a Django migration that depends on the previous migration."""
    before = [("shop", f"{number - 1:04}_step")] if number > 1 else []
    body = f"    dependencies = {before}\n    operations = [migrations.RunSQL({sql!r})]\n"
    header = "from django.db import migrations\nclass Migration(migrations.Migration):\n"
    return {f"shop/migrations/{number:04}_step.py": header + body}


def commit(repository: Path, files: dict[str, str]) -> None:
    """Writes `files`, and commits everything to the branch main."""
    write(repository, files)
    for arguments in (["init", "-b", "main"], ["add", "."], ["commit", "-m", "change"]):
        git(repository, *arguments)
