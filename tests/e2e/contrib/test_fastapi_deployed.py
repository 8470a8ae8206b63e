"""The response cache behind an nginx that caches."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.programs import installed
from tests.waiting import until

pytest.importorskip("fastapi")
pytest.importorskip("uvicorn")

import httpx
import uvicorn
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Response

from cacheservice.contrib.fastapi import ResponseCache

NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    proxy_cache_path cache keys_zone=pages:1m;
    server {{
        listen unix:{folder}/nginx;
        location / {{
            proxy_pass http://unix:{folder}/app;
            proxy_cache pages;
            proxy_cache_valid 200 10m;
            add_header X-Nginx $upstream_cache_status;
        }}
    }}
}}
"""


async def signed_in(x_api_key: str = Header("")) -> None:
    if x_api_key != "secret":
        raise HTTPException(403)


@pytest.fixture
async def behind_nginx(
    node: str, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[httpx.AsyncClient]:
    nginx, folder = installed("nginx", "nginx-light"), tmp_path_factory.mktemp("n")
    responses = ResponseCache(node, namespace="nginx", timeout=10)
    app = FastAPI()
    app.add_middleware(responses.middleware)
    reports = APIRouter(
        dependencies=[Depends(signed_in), Depends(responses.dependency(ttl=600, shared=True))]
    )

    @reports.get("/report")
    async def report() -> str:
        return "figures"

    @reports.get("/public-report")
    async def public_report(response: Response) -> str:
        response.headers["cache-control"] = "public, max-age=600"
        return "figures"

    app.include_router(reports)
    server = uvicorn.Server(uvicorn.Config(app, uds=str(folder / "app"), log_config=None, ws="none"))
    serving = asyncio.create_task(server.serve())
    (folder / "nginx.conf").write_text(NGINX.format(folder=folder))
    proxy = await asyncio.create_subprocess_exec(nginx, "-p", folder, "-c", "nginx.conf", "-e", "stderr")
    try:
        await until(lambda: server.started and (folder / "nginx.pid").exists())
        transport = httpx.AsyncHTTPTransport(uds=str(folder / "nginx"))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop", timeout=60) as client:
            yield client
    finally:
        proxy.terminate()
        server.should_exit = True
        await asyncio.gather(proxy.wait(), serving)


@pytest.mark.parametrize(("path", "second"), [("/report", "MISS"), ("/public-report", "HIT")])
async def test_nginx_gives_a_protected_response_to_nobody_else(
    behind_nginx: httpx.AsyncClient, path: str, second: str
) -> None:
    allowed = [await behind_nginx.get(path, headers={"x-api-key": "secret"}) for _ in range(2)]
    assert [response.json() for response in allowed] == ["figures"] * 2
    assert allowed[1].headers["x-nginx"] == second
    for headers in ({}, {"x-api-key": "guess"}):
        assert (await behind_nginx.get(path, headers=headers)).status_code == 403
