"""The npm package in clients/typescript: its own tests, its stubs, and its documents' samples."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from cacheservice.testing import LocalCluster, ProcessCluster, free_port
from tests.documents import ROOT, blocks_of
from tests.e2e.ts_package import PACKAGE, TSC, build, run

TOOLS = PACKAGE / "node_modules/.bin"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(autouse=True)
def _built() -> None:
    build()


def test_the_package_passes_its_own_tests_and_the_suite_of_keyv(shared_cluster: ProcessCluster) -> None:
    with (
        LocalCluster(1, policy="noeviction") as sessions,
        LocalCluster(1, verify=1, verify_grace_seconds=0.1, verify_loads_per_second=1_000) as verifying,
    ):
        run(
            "npm",
            "test",
            CACHESERVICE_TARGET=shared_cluster.addresses[0],
            CACHESERVICE_NOEVICTION_TARGET=sessions.addresses[0],
            CACHESERVICE_VERIFYING_TARGET=verifying.addresses[0],
        )


def test_the_lock_file_has_no_download_address() -> None:
    assert '"resolved"' not in (PACKAGE / "package-lock.json").read_text()


@pytest.mark.skipif(not os.environ.get("SOAK"), reason="needs SOAK=1")
def test_the_stubs_are_up_to_date(tmp_path: Path) -> None:
    buf = Path(sys.executable).with_name("buf")
    run(buf, "generate", "--output", tmp_path, PATH=f"{TOOLS}:{os.environ['PATH']}")
    run("diff", "--recursive", "src/generated", tmp_path / "src/generated")


def install(folder: Path, kind: str, *packages: str) -> None:
    """Makes a project of the module `kind` that has installed the package, as its users do."""
    [packed] = json.loads(run("npm", "pack", "--ignore-scripts", "--json", "--pack-destination", folder))
    (folder / "package.json").write_text(json.dumps({"type": kind}))
    options = ("--prefer-offline", "--no-audit", "--no-fund", "--ignore-scripts")
    run("npm", "install", *options, f"./{packed['filename']}", *packages, folder=folder)


SERVICE = """
const { Client } = require("cacheservice");
const { Keyv } = require("keyv");
const { KeyvStore } = require("cacheservice/keyv");

exports.roundTrip = async () => {
  const cache = new Client(process.env.CACHE, { timeoutMs: 30000 });
  try {
    const keyv = new Keyv({ store: new KeyvStore(cache), namespace: `${Math.random()}` });
    await keyv.set("a", 1);
    const before = await keyv.get("a");
    await keyv.clear();
    const works = [before === 1 && !(await keyv.has("a"))];
    return await cache.getOrLoad(`commonjs:${Math.random()}`, () => ({ works }), { ttlMs: 60000 });
  } finally {
    await cache.close();
  }
};
"""


def test_the_package_can_be_required_on_the_lowest_versions_that_it_declares(
    shared_cluster: ProcessCluster, tmp_path: Path
) -> None:
    ranges = json.loads((PACKAGE / "package.json").read_text())["dependencies"]
    install(tmp_path, "commonjs", "keyv@6", *(f"{name}@{low.lstrip('^')}" for name, low in ranges.items()))
    (tmp_path / "main.js").write_text(f"{SERVICE}exports.roundTrip().then(console.log);")
    printed = run("node", "main.js", folder=tmp_path, CACHE=shared_cluster.addresses[0])
    assert printed == "{ works: [ true ] }\n"


@pytest.mark.soak
def test_the_package_can_be_required_bundled_and_tested_with_jest(
    shared_cluster: ProcessCluster, tmp_path: Path
) -> None:
    project, bundle, cache = tmp_path / "project", tmp_path / "bundle.js", shared_cluster.addresses[0]
    project.mkdir()
    install(project, "commonjs", "esbuild@0", "jest", "keyv@6")
    (project / "service.js").write_text(SERVICE)
    (project / "main.js").write_text('require("./service").roundTrip().then(console.log);')
    (project / "service.test.js").write_text(
        'const { roundTrip } = require("./service");'
        'test("it", () => expect(roundTrip()).resolves.toEqual({ works: [true] }), 60000);'
    )
    run("npx", "jest", folder=project, CACHE=cache)
    run("npx", "esbuild", "main.js", "--bundle", "--platform=node", f"--outfile={bundle}", folder=project)
    for command in (["main.js"], [bundle], ["--jitless", bundle]):  # The last has no WebAssembly.
        assert run("node", *command, folder=project, CACHE=cache) == "{ works: [ true ] }\n"


NEST = """
import { AsyncLocalStorage } from "node:async_hooks";
import { CACHE_MANAGER, CacheModule } from "@nestjs/cache-manager";
import { Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { KeyvStore } from "cacheservice/keyv";
import { protect } from "cacheservice/nestjs";

const [current, namespace] = [new AsyncLocalStorage<string>(), `${Math.random()}`];
const options = () => {
  const given = { timeoutMs: 30_000, tenants: { current } };
  return { stores: [new KeyvStore(process.env.CACHE!, given)], namespace, ttl: 3_600_000 };
};
@Module({ imports: [protect(CacheModule.register(options()))] })
class First {}
@Module({ imports: [protect(CacheModule.registerAsync({ isGlobal: true, useFactory: options }))] })
class Second {}

const start = (root: typeof First) => NestFactory.createApplicationContext(root, { logger: ["error"] });
const apps = await Promise.all([First, Second].map(start));
const caches = apps.map((app) => app.get(CACHE_MANAGER));
let queries = 0;
const query = () => (queries++, current.getStore());
const each = (call: (cache: any) => unknown) =>
  Promise.all(caches.flatMap((cache) => ["a", "b"].map((tenant) => current.run(tenant, call, cache))));

console.log(`${await each((cache) => cache.wrap("row", query))}`, queries);
console.log(`${await each((cache) => cache.get("row"))}`);
await current.run("a", () => caches[0].wrap("slow", () => caches[1].del("slow")));
console.log(`${await each((cache) => cache.get("slow"))}`);
await Promise.all(apps.map((app) => app.close()));
"""


@pytest.mark.parametrize(
    ("nest", "module", "manager", "keyv"),
    [("12", "12", "8", "6"), pytest.param("10", "3.0.0", "6", "5", marks=pytest.mark.soak)],
)
def test_nestjs_shares_a_query_within_a_tenant_and_stores_no_old_row(
    shared_cluster: ProcessCluster, tmp_path: Path, nest: str, module: str, manager: str, keyv: str
) -> None:
    framework = f"@nestjs/common@{nest}", f"@nestjs/core@{nest}", f"@nestjs/cache-manager@{module}"
    install(tmp_path, "module", *framework, f"cache-manager@{manager}", f"keyv@{keyv}", "@types/node@26")
    (tmp_path / "main.ts").write_text(NEST)
    run(*TSC, "--experimentalDecorators", "main.ts", folder=tmp_path)
    printed = run("node", "main.js", folder=tmp_path, CACHE=shared_cluster.addresses[0])
    assert printed.splitlines() == ["a,b,a,b 2", "a,b,a,b", ",,,"]


@pytest.mark.parametrize(
    ("nest", "module", "manager", "keyv", "cacheable"),
    [("12", "12", "8", "6", "4"), ("11", "3", "7", "5", "2")],
)
def test_the_libraries_keep_tenants_apart_and_their_meaning_of_a_time_to_live(
    shared_cluster: ProcessCluster,
    tmp_path: Path,
    nest: str,
    module: str,
    manager: str,
    keyv: str,
    cacheable: str,
) -> None:
    framework = (
        f"@nestjs/{name}@{nest}" for name in ("common", "core", "platform-express", "platform-fastify")
    )
    caches = f"@nestjs/cache-manager@{module}", f"cache-manager@{manager}", f"keyv@{keyv}"
    install(tmp_path, "module", *framework, *caches, f"cacheable@{cacheable}")
    for name in ("libraries.mjs", "interceptors.mjs"):
        shutil.copy(PACKAGE / "test/applications" / name, tmp_path)
        run("node", name, folder=tmp_path, CACHE=shared_cluster.addresses[0])


def test_the_samples_run_in_an_empty_project(shared_cluster: ProcessCluster, tmp_path: Path) -> None:
    install(tmp_path, "module", "keyv@6", "@types/node@26", "--legacy-peer-deps")  # As Yarn, without peers.
    service = _samples(PACKAGE / "README.md")
    guides = {name: _samples(ROOT / f"docs/guides/{name}.md") for name in ("typescript", "tenants")}
    assert len(service.splitlines()) <= 20
    port = free_port()
    for name, code in {"service": service.replace("8080", str(port)), **guides}.items():
        patient = f'"{shared_cluster.addresses[0]}", {{ timeoutMs: 30_000'
        with_options = code.replace('"127.0.0.1:7700", {', patient + ",")
        (tmp_path / f"{name}.ts").write_text(with_options.replace('"127.0.0.1:7700"', patient + " }"))
    run(*TSC, "service.ts", "typescript.ts", "tenants.ts", folder=tmp_path)

    for name, guide in guides.items():
        printed = [line.rpartition("// ")[2] for line in guide.splitlines() if "console.log(" in line]
        assert run("node", f"{name}.js", folder=tmp_path).splitlines() == printed
    with subprocess.Popen(("node", "service.js"), cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "listening\n"
            for _ in range(2):
                response = httpx.get(f"http://127.0.0.1:{port}/ada", timeout=60, trust_env=False)
                assert response.json() == {"id": "ada", "name": "Ada"}
        finally:
            process.terminate()
        assert process.stdout.read() == "loading ada\n"


def _samples(page: Path) -> str:
    return "".join(block.code for block in blocks_of(page) if block.language == "ts" and not block.not_run)
