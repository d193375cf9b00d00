from . import certificates as certificates
from . import daemon as daemon
from . import demo as demo
from . import enrollment as enrollment
from . import node as node
from . import server as server
from . import status as status
from . import submit as submit
