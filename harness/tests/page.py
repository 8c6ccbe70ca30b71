#!/usr/bin/env python3
"""Uses a report as a reader would, in headless Chromium: chooses, follows the link, looks at it on a phone.

    page.py index.html [--screenshots DIR]

Ends with an error at the first thing that is not as it should be; exit code 77 where there is no Chromium.
"""

import argparse
import json
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "scripts"))
from browser import chromium  # noqa: E402

LOOK = """JSON.stringify({
    address: location.hash,
    bars: [...document.querySelectorAll(".bars li")].filter((bar) => bar.offsetParent).map((bar) => bar.innerText),
    rows: [...document.querySelectorAll("tbody tr")].filter((row) => row.offsetParent).length,
    crashed: [...document.querySelectorAll(".survival tbody tr:not([hidden]) th")].map((name) => name.textContent),
    overflow: document.documentElement.scrollWidth > document.documentElement.clientWidth,
    cut: [...document.querySelectorAll(".scroll")].filter((box) => !box.querySelector(".all"))
        .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.ariaLabel),
})"""
LOADED = """new Promise((done) => document.readyState === "complete" ? done() : addEventListener("load", done))"""


def look(browser, url=None):
    if url:
        browser.open_page(url)
        browser.call("Runtime.evaluate", expression=LOADED, awaitPromise=True)
    return json.loads(browser.evaluate(LOOK))


def key(browser, name, code):
    for kind in ("keyDown", "keyUp"):
        browser.call("Input.dispatchKeyEvent", type=kind, key=name, code=name, windowsVirtualKeyCode=code,
                     text=name if kind == "keyDown" and len(name) == 1 else "")


def check(browser, url, is_wide):
    everything = look(browser, url)
    assert everything["bars"] and everything["rows"], everything
    assert not everything["overflow"], "the page is wider than the window"
    assert not (is_wide and everything["cut"]), everything["cut"]

    # By keyboard alone: the box of Kafka, then a space.
    browser.evaluate("document.querySelector('#choice [value=kafka]').focus()")
    key(browser, " ", 32)
    chosen = look(browser)
    assert "kafka" not in chosen["address"] and "system=" in chosen["address"], chosen
    assert chosen["bars"] and not any(bar.startswith("Kafka") for bar in chosen["bars"]), chosen
    assert "Kafka" in everything["crashed"] and "Kafka" not in chosen["crashed"], chosen
    assert chosen["rows"] <= everything["rows"], chosen

    # Links within the page keep the choice, and whoever gets the address sees the same.
    browser.evaluate("document.querySelector('nav li:last-child a').click()")
    assert look(browser)["address"] == chosen["address"]
    assert look(browser, url + chosen["address"]) == chosen

    browser.evaluate("document.querySelector('#choice button').click()")
    browser.call("Runtime.evaluate", expression="new Promise((done) => setTimeout(done, 50))", awaitPromise=True)
    assert look(browser)["bars"] == everything["bars"]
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
