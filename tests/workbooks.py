"""A minimal writer of Excel workbooks."""

import zipfile
from datetime import date

OFFICE = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"


class Xml(str):
    """A cell, written as it is."""


def write_workbook(file, hidden=(), merged=(), settings="", **sheets):
    """Write the few parts of a workbook that hold its cells. Style 1 is a date."""

    def cell(value):
        if isinstance(value, Xml):
            return value
        if isinstance(value, date):
            return f'<c s="1"><v>{(value - date(1899, 12, 30)).days}</v></c>'
        if isinstance(value, str) and value:
            return f'<c t="inlineStr"><is><t>{value.replace("<", "&lt;")}</t></is></c>'
        return "<c/>" if value == "" else f"<c><v>{value}</v></c>"

    def relationships(kind, targets):
        link = f'<Relationship Id="{{}}" Type="{OFFICE}/{kind}" Target="{{}}"/>'
        links = "".join(link.format(*target) for target in targets.items())
        return f"<Relationships>{links}</Relationships>"

    states = {name: "hidden" if name in hidden else "visible" for name in sheets}
    listed = "".join(f'<sheet name="{n}" state="{s}" r:id="{n}"/>' for n, s in states.items())
    book = f"<sheets>{listed}</sheets>{settings}"
    parts = {
        "_rels/.rels": relationships("officeDocument", {"book": "xl/workbook.xml"}),
        "xl/workbook.xml": f'<workbook xmlns:r="{OFFICE}">{book}</workbook>',
        "xl/_rels/workbook.xml.rels": relationships(
            "worksheet", {name: f"worksheets/{name}.xml" for name in sheets}
        ),
        "xl/styles.xml": '<styleSheet><cellXfs><xf/><xf numFmtId="14"/></cellXfs></styleSheet>',
    }
    for name, rows in sheets.items():
        data = "".join(f"<row>{''.join(map(cell, row))}</row>" for row in rows)
        ranges = "".join(f'<mergeCell ref="{cells}"/>' for cells in merged)
        content = f"<sheetData>{data}</sheetData><mergeCells>{ranges}</mergeCells>"
        parts[f"xl/worksheets/{name}.xml"] = f"<worksheet>{content}</worksheet>"
    with zipfile.ZipFile(file, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return file
