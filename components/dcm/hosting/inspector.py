"""The former name of `dcm/plugins/inspector.py`."""

from ..plugins.inspector import answer_request

if __name__ == "__main__":
    answer_request({"covey.components.dcm.hosting.loading": "covey.components.dcm.plugins.loading"})
