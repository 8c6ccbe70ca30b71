#!/usr/bin/env python3
"""Tests a report in headless Chromium: filters, shared links, and the desktop and phone layouts.

    page.py index.html [--screenshots DIR]

Fails at the first violated check. Exits with 77 if Chromium is not installed.
"""

import argparse
import json
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "scripts"))
from browser import chromium  # noqa: E402

PAGE_STATE = """JSON.stringify({
    address: location.hash,
    bars: [...document.querySelectorAll(".bars li")].filter((bar) => bar.offsetParent).map((bar) => bar.innerText),
    rows: [...document.querySelectorAll("tbody tr")].filter((row) => row.offsetParent).length,
    crashed: [...document.querySelectorAll(".survival tbody tr:not([hidden]) th")].map((name) => name.textContent),
    overflow: document.documentElement.scrollWidth > document.documentElement.clientWidth,
    charts: [...document.querySelectorAll("figure svg")].map((svg) => svg.clientWidth),
    cut: [...document.querySelectorAll(".scroll")].filter((box) => !box.querySelector(".all"))
        .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.ariaLabel),
})"""
LOADED = """new Promise((done) => document.readyState === "complete" ? done() : addEventListener("load", done))"""


def page_state(browser, url=None):
    if url:
        browser.open_page(url)
        browser.call("Runtime.evaluate", expression=LOADED, awaitPromise=True)
    return json.loads(browser.evaluate(PAGE_STATE))


def key(browser, name, code):
    for kind in ("keyDown", "keyUp"):
        browser.call("Input.dispatchKeyEvent", type=kind, key=name, code=name, windowsVirtualKeyCode=code,
                     text=name if kind == "keyDown" and len(name) == 1 else "")


def check(browser, url, is_wide):
    everything = page_state(browser, url)
    assert everything["bars"] and everything["rows"], everything
    assert not everything["overflow"], "the page is wider than the window"
    assert not (is_wide and everything["cut"]), everything["cut"]
    assert all(width >= 800 for width in everything["charts"]), "a chart must scroll, not shrink"

    # Deselect Kafka using only the keyboard.
    browser.evaluate("document.querySelector('#choice [value=kafka]').focus()")
    key(browser, " ", 32)
    chosen = page_state(browser)
    assert "kafka" not in chosen["address"] and "system=" in chosen["address"], chosen
    assert chosen["bars"] and not any(bar.startswith("Kafka") for bar in chosen["bars"]), chosen
    assert "Kafka" in everything["crashed"] and "Kafka" not in chosen["crashed"], chosen
    assert chosen["rows"] <= everything["rows"], chosen

    # In-page links keep the filters, and opening the URL restores them.
    browser.evaluate("document.querySelector('nav li:last-child a').click()")
    assert page_state(browser)["address"] == chosen["address"]
    assert page_state(browser, url + chosen["address"]) == chosen

    browser.evaluate("document.querySelector('#choice button').click()")
    browser.call("Runtime.evaluate", expression="new Promise((done) => setTimeout(done, 50))", awaitPromise=True)
    assert page_state(browser)["bars"] == everything["bars"]
    assert not browser.errors, browser.errors


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("page", type=pathlib.Path)
    parser.add_argument("--screenshots", type=pathlib.Path)
    arguments = parser.parse_args()
    for name, width, dark in [("wide", 1200, False), ("phone", 390, True)]:
        with chromium(width, dark) as browser:
            check(browser, arguments.page.resolve().as_uri(), width > 1000)
            if arguments.screenshots:
                browser.screenshot(arguments.screenshots / f"{name}.png")


if __name__ == "__main__":
    main()
