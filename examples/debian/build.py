"""Build the Debian package: `python examples/debian/build.py DIRECTORY [--revision N]`. See README.md.

The interpreter that runs this needs pip and covey. The package runs on that interpreter, at its real path.
"""

import argparse
import gzip
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import tomllib
from collections.abc import Iterator
from email.utils import formatdate
from importlib.metadata import Distribution, distributions
from pathlib import Path

from click.shell_completion import get_completion_class
from covey.cli.node import systemd_unit
from covey.cli.root import root
from manual_page import render_manual_page

HERE = Path(__file__).resolve().parent
SOURCE = HERE.parents[1]
PYTHON = Path(sys.executable).resolve()
ENVIRONMENT = "usr/lib/covey/environment"
EXTRAS = "top,web,etcd,postgresql"
MAINTAINER = "The covey developers <covey@example.org>"

COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/covey",
    "zsh": "usr/share/zsh/vendor-completions/_covey",
    "fish": "usr/share/fish/vendor_completions.d/covey.fish",
}
COPIED_FILES = {
    "node.yaml.example": "etc/covey/node.yaml.example",
    "needrestart.conf": "etc/needrestart/conf.d/covey.conf",
    "lintian-overrides": "usr/share/lintian/overrides/covey",
}


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a command that must succeed, and return its output."""
    return subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file of the package, compressed if its name ends in .gz."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode(), mtime=0) if path.suffix == ".gz" else text.encode())
    path.chmod(mode)


def fill(template: str, values: dict[str, str]) -> str:
    """Return a file of this directory with each `@NAME@` replaced."""
    text = (HERE / template).read_text().replace("@FUNCTIONS@", (HERE / "functions.sh").read_text())
    for name, value in values.items():
        text = text.replace(f"@{name}@", value)
    return text


def install_environment(tree: Path, python_version: str) -> list[Distribution]:
    """Install covey and its extras in the private environment, and return the installed distributions."""
    environment, source = tree / ENVIRONMENT, tree.parent / "source"
    site = environment / f"lib/python{python_version}/site-packages"
    write(environment / "pyvenv.cfg", f"home = {PYTHON.parent}\ninclude-system-site-packages = false\n")
    (environment / "bin").mkdir()
    (environment / "bin/python").symlink_to(PYTHON)
    # setuptools would package whatever an earlier build has left in the checkout.
    shutil.copytree(SOURCE, source, ignore=shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "covey-lab"))
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python", "--disable-pip-version-check")
    # The package has its own pip for plugins, because the distribution's may be too old for this interpreter.
    run(*pip, "install", "--quiet", "--no-compile", "--no-warn-script-location", f"{source}[{EXTRAS}]", "pip")

    for script in (environment / "bin").iterdir():
        if script.name != "python":
            script.unlink()
    for path in site.glob("covey-*.dist-info/direct_url.json"):
        path.unlink()
    for path in environment.rglob("*"):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() else 0o644)
    libraries = sorted(distributions(path=[str(site)]), key=lambda library: library.name.lower())
    write(environment / "constraints.txt", "".join(f"{each.name}=={each.version}\n" for each in libraries))
    # The check for outdated bytecode compares whole seconds, which dpkg preserves.
    run(PYTHON, "-I", "-m", "compileall", "-q", "-f", "-j", "0", "-s", tree, "-p", "/", site)
    return libraries


def describe_licences(libraries: list[Distribution]) -> Iterator[str]:
    """Yield the sections of the copyright file, with the licence files that each library comes with."""
    yield (HERE / "copyright").read_text()
    for library in libraries:
        if library.name == "covey":
            continue
        prefixes = ("LICEN", "COPYING", "NOTICE", "AUTHORS")
        files = [
            file
            for file in library.files or ()
            if file.parts[0].endswith(".dist-info") and ("licenses" in file.parts or file.name.startswith(prefixes))
        ]
        if not files:
            raise SystemExit(f"{library.name} {library.version} comes without a licence file")
        for file in files:
            title = f"{library.name} {library.version}: {file.name}"
            yield f"{title}\n{'=' * len(title)}\n\n{file.read_text().strip()}\n"


def find_system_libraries(tree: Path) -> str:
    """Return the dependencies of the compiled modules on the distribution's libraries."""
    write(tree.parent / "debian/control", "")  # dpkg-shlibdeps expects a source package.
    binaries = sorted(path for path in tree.rglob("*.so*") if path.is_file())
    bundled = {f"-l{path.parent}" for path in binaries if path.parent.suffix == ".libs"}
    options = ("-O", "--warnings=0", "--ignore-missing-info", *bundled)
    return run("dpkg-shlibdeps", *options, *binaries, cwd=tree.parent).removeprefix("shlibs:Depends=")


def write_integration(tree: Path, version: str) -> None:
    """Write the command, the unit, the completions, the manual page and the files in /etc."""
    command = tree / systemd_unit.PACKAGED_COMMAND.relative_to("/")
    command.parent.mkdir(parents=True)
    command.symlink_to("../lib/covey/current/bin/covey")
    write(tree / systemd_unit.PACKAGED_UNIT.relative_to("/"), systemd_unit.render_packaged_unit())
    for shell, path in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        write(tree / path, completion(root, {}, "covey", "_COVEY_COMPLETE").source())
    write(tree / "usr/share/man/man1/covey.1.gz", render_manual_page(version))
    for name, path in COPIED_FILES.items():
        write(tree / path, (HERE / name).read_text())


def write_documentation(tree: Path, libraries: list[Distribution], values: dict[str, str]) -> None:
    """Write the manual, the Prometheus examples, the changelogs and the copyright file."""
    directory = tree / "usr/share/doc/covey"
    write(directory / "copyright", "\n".join(describe_licences(libraries)))
    write(directory / "changelog.gz", (SOURCE / "CHANGELOG.md").read_text())
    write(directory / "changelog.Debian.gz", fill("changelog", values))
    for page in (*SOURCE.glob("docs/**/*.md"), SOURCE / "SECURITY.md", *SOURCE.glob("examples/prometheus/*.yml")):
        write(directory / page.relative_to(SOURCE), page.read_text())


def write_control_files(tree: Path, values: dict[str, str]) -> None:
    """Write the directory DEBIAN, which describes all other files."""
    files = sorted(path.relative_to(tree) for path in tree.rglob("*") if path.is_file() and not path.is_symlink())
    size_kib = sum(-(-(tree / file).stat().st_size // 1024) for file in files)
    (tree / "DEBIAN").mkdir()
    owner = subprocess.run(["dpkg-query", "--search", PYTHON], capture_output=True, text=True, check=False).stdout
    python_packages = [f"python{values['PYTHON']}"] if owner else []  # Otherwise only preinst can look for it.
    values = values | {"SIZE": str(size_kib), "DEPENDS": ", ".join([*python_packages, find_system_libraries(tree)])}
    checksums = (
        f"{hashlib.md5((tree / file).read_bytes(), usedforsecurity=False).hexdigest()}  {file}\n"
        for file in files
        if file.parts[0] != "etc"
    )
    write(tree / "DEBIAN/md5sums", "".join(checksums))
    write(tree / "DEBIAN/conffiles", "".join(f"/{file}\n" for file in files if file.parts[0] == "etc"))
    write(tree / "DEBIAN/control", fill("control", values))
    for script in ("preinst", "postinst", "prerm", "postrm"):
        write(tree / "DEBIAN" / script, fill(script, values), 0o755)


def build(directory: Path, revision: str) -> Path:
    """Build the package in a directory, and return its path."""
    version = tomllib.loads((SOURCE / "pyproject.toml").read_text())["project"]["version"]
    values = {
        "VERSION": f"{version}-{revision}",
        "ARCHITECTURE": run("dpkg", "--print-architecture"),
        "MAINTAINER": os.environ.get("DEB_MAINTAINER", MAINTAINER),
        "DATE": formatdate(int(os.environ.get("SOURCE_DATE_EPOCH", time.time())), localtime=True),
        "PYTHON": sysconfig.get_python_version(),
        "INTERPRETER": str(PYTHON),
    }
    package = directory / "covey_{VERSION}_{ARCHITECTURE}.deb".format_map(values)
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="covey-deb-") as temporary:
        tree = Path(temporary, "tree")
        libraries = install_environment(tree, values["PYTHON"])
        write_integration(tree, version)
        write_documentation(tree, libraries, values)
        write_control_files(tree, values)
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", tree, tree.with_suffix(".deb"))
        shutil.move(tree.with_suffix(".deb"), package)
    return package


def main() -> None:
    """Parse the command line and build."""
    parser = argparse.ArgumentParser(description="Build the Debian package.")
    parser.add_argument("directory", type=Path)
    parser.add_argument("--revision", default="1", help="the Debian revision")
    arguments = parser.parse_args()
    if missing := [name for name in ("dpkg-deb", "dpkg-shlibdeps") if not shutil.which(name)]:
        raise SystemExit(f"{missing[0]} is missing: build on Debian, after `apt install dpkg-dev`")
    os.umask(0o022)
    try:
        print(build(arguments.directory, arguments.revision))
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"{error.cmd[0]} failed with exit code {error.returncode}") from None


if __name__ == "__main__":
    main()
